//! Rare work that blocks, such as the sync of a small file, and therefore must not run on a core.

use std::io;

/// Runs `work` on a new thread with this name. The work completes even if the future is dropped.
///
/// # Errors
///
/// Fails if the thread cannot be started, or panics.
pub(crate) async fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    let (sender, receiver) = oneshot::async_channel();
    std::thread::Builder::new().name(name.to_owned()).spawn(move || drop(sender.send(work())))?;
    receiver.await.map_err(|_| io::ErrorKind::Interrupted.into())
}
