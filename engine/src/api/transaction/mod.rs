//! Transactions that run in the caller's task. See [`gridkv_core::commands::embedded::transaction`] for
//! the side of the cores.

mod attempt;
mod calls;

use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures_lite::future::{poll_fn, yield_now};
use gridkv_core::commands::embedded::Output;
use gridkv_core::error::Error;

use self::attempt::{Attempt, Conflict};
use self::calls::{Calls, Turn};
use crate::api::handle::Handle;
use crate::api::operations::reply::{Convert, Reply, Request, measure_waits};
use crate::api::operations::{AsyncStore, Store};

/// A call that has met a conflict yields this often, so that its attempt can be dropped. If that does not
/// happen, it runs outside the future of the attempt, and fails.
const YIELD_COUNT_MAX: usize = 1_024;

/// One attempt of a transaction. See [`Handle::transaction`].
///
/// It has the operations of a [`Handle`], and is accepted by the methods of a [`Table`](crate::Table).
/// Each sees the earlier writes of the attempt. Clones are the same attempt, and its calls run one at a
/// time. A call whose future is dropped takes effect as a whole or not at all.
///
/// `set` and [`Queue::push`](crate::Queue::push) return at once, and run with the next call or the commit.
/// If one of them fails, so do those. The version that `set_with` returns is valid only within the attempt.
///
/// Expiries and delays count from their call, not from the commit. A transaction starts over if a key that it
/// has read expires. If that keeps happening, or if it has read a large hash with expiring fields, expiries wait for its
/// locks like deletions. Two keys with the same expiry time can then disappear one after the other. In a cluster, reads
/// below `linearizable` do not wait, and can find a key expired that the transaction then renews. Any use
/// of a keyspace creates it, even if the transaction fails.
///
/// # Errors
///
/// Those of the same method of a `Handle`, [`Error::WrongTag`] in a cluster, and
/// [`Error::TransactionEnded`] once the attempt is over. A call that fails has changed nothing, and the
/// transaction may go on.
#[derive(Clone)]
pub struct Transaction {
    /// The prefix of its database.
    prefix: &'static [u8],
    calls: Arc<Calls>,
}

impl std::fmt::Debug for Transaction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}

impl Handle {
    /// Runs `work` as a serializable transaction. Commits all its writes atomically if it returns `Ok`, and
    /// none otherwise.
    ///
    /// `work` is ordinary async code in the caller's task: it may borrow, hold locks, await other futures
    /// and take any time. Everything that it reads is from one consistent state. If another write has
    /// changed that state, the future of `work` is dropped at its next call, and `work` is called again.
    /// Its effects outside the store should therefore be safe to repeat.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// const BALANCES: gridkv::Table<String, u64> = gridkv::Table::new("{bank}:balances");
    /// BALANCES.set(&store, "alice", 100).await?;
    ///
    /// let (from, to, amount) = ("alice", "bob", 30);
    /// let is_paid = store.transaction(async |tx| {
    ///     let balance = BALANCES.get(&tx, from).await?.unwrap_or(0);
    ///     let Some(rest) = balance.checked_sub(amount) else { return Ok(false) };
    ///     BALANCES.set(&tx, from, rest).await?;
    ///     let received = BALANCES.get(&tx, to).await?.unwrap_or(0);
    ///     BALANCES.set(&tx, to, received + amount).await?;
    ///     Ok::<_, gridkv::Error>(true)
    /// });
    /// assert!(is_paid.await?);
    /// assert_eq!(BALANCES.get(&store, "bob").await?, Some(30));
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    ///
    /// On a standalone engine, `work` may use any keys. In a cluster they must share one hash tag, which is
    /// the part in braces. The transaction is then linearizable, and works from any node.
    ///
    /// A closure that consumes its input would find it empty in the next attempt, and does not compile:
    ///
    /// ```compile_fail
    /// fn count(store: &gridkv::Handle, mut keys: Vec<String>) {
    ///     let _ = store.transaction(async |tx| {
    ///         for key in keys.drain(..) {
    ///             tx.increment(key, 1).await?;
    ///         }
    ///         Ok::<_, gridkv::Error>(())
    ///     });
    /// }
    /// ```
    ///
    /// ```compile_fail
    /// fn count(store: &gridkv::Handle, mut keys: std::vec::IntoIter<String>) {
    ///     let _ = store.transaction(async |tx| {
    ///         while let Some(key) = keys.next() {
    ///             tx.increment(key, 1).await?;
    ///         }
    ///         Ok::<_, gridkv::Error>(())
    ///     });
    /// }
    /// ```
    ///
    /// # Cost
    ///
    /// The first attempt takes no locks. Each call with a result costs a message to a core or to the
    /// leader, except that a standalone engine reads strings and unordered tables in the calling thread.
    /// The results are validated by value (Dalessandro et al., "NOrec", 2010).
    ///
    /// After a conflict, a transaction locks its keys, or in a cluster their slot, against readers and writers.
    /// So does one with over 32 calls, or 256 if it reads only in the calling thread. It gives the locks up if its
    /// next call takes over 20 ms, or twice as long as the attempt that has failed. A slow transaction on a busy
    /// key therefore finishes too, and delays the other users of that key. Meanwhile, another attempt may start
    /// over if one of its calls takes over 50 ms, because it may hold a lock of the application.
    ///
    /// # Errors
    ///
    /// The error of `work`, in which case nothing was written. The commit can fail with the errors of
    /// [`Handle::set`], [`Error::RequestMemory`] and [`Error::TransactionTooLarge`].
    ///
    /// `work` should not wait for a call outside the transaction that needs its locks. On a busy key, that is
    /// a deadlock, which ends with [`Error::Limit`] after it has held those locks for about ten seconds.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future aborts the transaction, unless `work` has already returned. The commit may then
    /// take effect, as a whole and at a later time.
    pub async fn transaction<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        work: impl Fn(Transaction) -> F,
    ) -> Result<T, E> {
        run(self, b"", work).await
    }
}

/// Runs attempts on the database with this `prefix`, until one has no conflict.
pub(super) async fn run<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
    handle: &Handle,
    prefix: &'static [u8],
    work: impl Fn(Transaction) -> F,
) -> Result<T, E> {
    handle.caller().check_usable()?;
    handle.await_enqueued().await?;
    let mut calls = Calls::new(Attempt::new(handle.clone()));
    loop {
        let wasted_count = handle.node().wasted_locks.count();
        let (guard, started_at) = (EndOnDrop(calls), Instant::now());
        let (current, mut waited) = (&guard.0, Duration::ZERO);
        let result = {
            let mut future = pin!(work(Transaction { prefix, calls: Arc::clone(current) }));
            let poll = |context: &mut std::task::Context<'_>| {
                if let Poll::Ready(result) =
                    measure_waits(&mut waited, || future.as_mut().poll(context))
                {
                    return Poll::Ready(Some(result));
                }
                current.assist(context);
                if current.has_conflict() { Poll::Ready(None) } else { Poll::Pending }
            };
            poll_fn(poll).await
        };
        let time = started_at.elapsed().saturating_sub(waited);
        current.end();
        let mut attempt = current.attempt.lock().await;
        if let Some(result) = result.filter(|_| !current.has_conflict()) {
            match (Box::pin(attempt.finish(result.is_ok())).await, result) {
                (Ok(Err(Conflict)), _) => {}
                (Err(error), Ok(_)) => return Err(error.into()),
                (_, result) => return result,
            }
        }
        let mut next = attempt.next(time, wasted_count)?;
        Box::pin(next.lock_early()).await;
        calls = Calls::new(next);
    }
}

/// Ends an attempt, even if the application has kept a clone of it.
struct EndOnDrop(Arc<Calls>);

impl Drop for EndOnDrop {
    fn drop(&mut self) {
        self.0.end();
        if let Some(mut attempt) = self.0.attempt.try_lock() {
            attempt.release_locks();
        }
    }
}

/// Returns the result of a call. After a conflict, it gives the transaction time to drop this future.
async fn output_of(turn: Turn<'_>) -> Result<Output, Error> {
    if let Ok(output) = turn.await? {
        return Ok(output);
    }
    for _ in 0..YIELD_COUNT_MAX {
        yield_now().await;
    }
    Err(Error::TransactionEnded)
}

impl Store for Transaction {
    type Reply<'a, T> = Reply<'a, T>;
    type JobId = ();

    fn request<T>(&self, request: Request, convert: Convert<T>) -> Reply<'_, T> {
        Reply::boxed(output_of(self.calls.run(request.in_database(self.prefix))), convert)
    }
}

impl AsyncStore for Transaction {
    fn output_of(&self, request: Request) -> Reply<'_, Output> {
        self.request(request, Ok)
    }
}
