//! Reads of keys of any type, for commands that run as tasks.

use std::task::Poll;

use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;
use gridkv_core::root::type_name;
use gridkv_core::shard::View;

use crate::api::handle::Handle;

/// Returns the Redis name of the type, or `None` if the key does not exist.
pub(super) async fn type_of(handle: &Handle, key: &[u8]) -> Result<Option<&'static str>, Error> {
    let inspect = |view: &mut View, key: &[u8]| {
        Ok(view.peek(view.key(key))?.map(|it| type_name(it.value_type, it.value)))
    };
    handle.on_owner(Access::Read, key.to_vec(), inspect).await
}

/// Runs the futures concurrently and returns their results in order.
pub(crate) async fn join_all<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    let mut futures: Vec<_> = futures.into_iter().map(|it| (Box::pin(it), None)).collect();
    std::future::poll_fn(|context| {
        let mut progress = Poll::Ready(());
        for (future, result) in futures.iter_mut().filter(|(_, result)| result.is_none()) {
            match future.as_mut().poll(context) {
                Poll::Ready(output) => *result = Some(output),
                Poll::Pending => progress = Poll::Pending,
            }
        }
        progress
    })
    .await;
    futures.into_iter().map(|(_, result)| result.expect("every future has completed")).collect()
}
