//! Sends typed calls to their cores.

use gridkv_cluster::Token;
use gridkv_core::commands::embedded::{Call, EntryId, Output};
use gridkv_core::error::Error;

use super::Handle;
use crate::api::operations::reply::{Convert, Progress, Reply, Request};
use crate::api::operations::{AsyncStore, DirectStore, Store};
use crate::runtime::calls::group::{Group, Levels};
use crate::runtime::calls::undelivered::reversible_job;
use crate::runtime::mailbox::Message;
use crate::runtime::{spin, tasks};

impl Store for Handle {
    type Reply<'a, T> = Reply<'a, T>;
    type JobId = EntryId;

    #[inline(always)]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Reply<'_, T> {
        match request {
            Request::Ready(call) => Reply::new(self, call, convert),
            other => Reply::boxed(self.resolve_and_run(other), convert),
        }
    }
}

impl AsyncStore for Handle {
    fn output_of(&self, request: Request) -> Reply<'_, Output> {
        self.request(request, Ok)
    }
}

impl DirectStore for Handle {
    fn scope(&self) -> (&Handle, &'static [u8]) {
        (self, b"")
    }
}

impl Handle {
    /// Returns the levels of a call for this key.
    #[inline]
    pub(crate) fn levels(&self, token: Token) -> Levels {
        let ordered_at =
            self.pending.get().filter(|it| it.writes.contains(token)).map(|it| it.level);
        (self.is_replicated().then_some(self.level), ordered_at)
    }

    async fn resolve_and_run(&self, request: Request) -> Result<Output, Error> {
        Reply::new(self, request.resolve(self).await?, Ok).await
    }

    /// Sends a call to its core, without allocating if it need not wait.
    pub(crate) fn send(&self, call: Call) -> Result<Progress<'_>, Error> {
        let token = self.token_of(call.key());
        let (core, access) = (self.node().layout.core_of(token), call.access());
        if call.needs_undo()
            || call.operation().has_second_key()
            || tasks::is_in_task()
            || !self.node().ports[core].has_capacity()
        {
            return Ok(Progress::Boxed(Box::pin(self.on_core(call))));
        }
        self.caller.check_usable()?;
        let (submission, ticket) = Group::open(self.levels(token), None, token, call);
        self.node().ports[core].post_now(Message::Calls(submission));
        let ticket = spin::wait_for(self.node().config.idle, ticket);
        Ok(Progress::Sent { handle: self, ticket, access, core })
    }

    /// Runs any call on its core. If the future is dropped, a removal is undone.
    pub(crate) async fn on_core(&self, call: Call) -> Result<Output, Error> {
        if call.operation().has_second_key() {
            self.check_tags(&call)?;
            self.await_enqueued().await?;
        }
        let token = self.token_of(call.key());
        let (core, access) = (self.node().layout.core_of(token), call.access());
        let (sender, receiver) = oneshot::async_channel();
        // The receiver may have been dropped.
        let job =
            reversible_job(&self.caller, self.levels(token), call, |it| drop(sender.send(it)));
        self.caller.post(core, Message::Job(job)).await?;
        let result = self.caller.wait_for(receiver).await.flatten();
        let (output, delivery) = result.map_err(|error| self.refine(error, access, core))?;
        delivery.map_or(Ok(()), |it| it.accept()).map(|()| output)
    }

    /// Checks that a cluster can change all keys of a call atomically.
    pub(crate) fn check_tags(&self, call: &Call) -> Result<(), Error> {
        let token_key = self.node().token_keys.current();
        let has_one_tag =
            || call.keys().all(|it| token_key.hash_tag(it) == token_key.hash_tag(call.key()));
        if !self.is_replicated() || has_one_tag() { Ok(()) } else { Err(Error::WrongTag) }
    }
}
