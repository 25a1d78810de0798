//! The jobs of embedded transactions, as `Handle::transaction` sends them.

use std::sync::Arc;
use std::time::Duration;

use gridkv_core::commands::embedded::Call;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::strings::{StringRead, StringWrite, Test, When};
use gridkv_core::commands::embedded::transaction::{
    Action, Expected, Log, LoggedCall, Placement, Verdict, interactive, replay_job,
};
use gridkv_core::error::Error;

use super::client::Connection;
use crate::{token_key, token_of};

/// One attempt, which reads keys and then appends to all of them.
pub(super) struct Attempt<'a> {
    client: &'a Connection,
    /// Set if it uses an interactive job.
    patience: Option<Duration>,
    job: Option<(interactive::Connection, usize)>,
    log: Log,
}

impl<'a> Attempt<'a> {
    pub(super) const fn new(client: &'a Connection, patience: Option<Duration>) -> Self {
        Self { client, patience, job: None, log: Log::new() }
    }

    /// Returns the values of `keys`, or `None` after a conflict.
    pub(super) async fn read(&mut self, keys: &[String]) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let mut values = Vec::new();
        for key in keys {
            let get = Action::Call(Call::new(StringRead::Get, key.as_bytes()));
            let Verdict::Done(result) = self.send(get).await? else { return Ok(None) };
            values.push(Option::from_output(result?)?.unwrap_or_default());
        }
        Ok(Some(values))
    }

    /// Sets the keys to their values and `suffix`. Returns false after a conflict.
    pub(super) async fn commit(
        &mut self,
        keys: &[String],
        values: &[Vec<u8>],
        suffix: &str,
    ) -> Result<bool, Error> {
        for (key, value) in keys.iter().zip(values) {
            let value = [value, suffix.as_bytes()].concat();
            // The keys of a group expire together.
            let set = StringWrite::SetWith(Test::Always, When::Keep, None);
            let call = Call::new(set, key.as_bytes()).with([value, Vec::new()]);
            self.log.push(Arc::new(LoggedCall { call, expected: Expected::Success }));
        }
        Ok(matches!(self.send(Action::Commit).await?, Verdict::Done(_)))
    }

    async fn send(&mut self, action: Action) -> Result<Verdict, Error> {
        let placement = Placement { token_key: &token_key(), is_replicated: false };
        let call = if let Action::Call(call) = &action { Some(call.clone()) } else { None };
        let first = self.log.first().map(|it| &it.call).or(call.as_ref()).expect("there is a call");
        let core = self.client.core_of(token_of(first.key()));
        let Some(patience) = self.patience else {
            let (job, verdict) = replay_job(self.log.clone(), action, placement);
            let verdict = self.client.call(core, job, verdict).await?;
            if let (Some(call), Verdict::Done(result)) = (call, &verdict) {
                self.log.push(Arc::new(LoggedCall {
                    call,
                    expected: Expected::Result(result.clone()),
                }));
            }
            return Ok(verdict);
        };
        loop {
            let (mut connection, answer) = if let Some((connection, sent_count)) = self.job.take() {
                let answer = connection.send(self.log[sent_count..].to_vec(), action.clone());
                (connection, answer)
            } else {
                let start = (self.log.clone(), action.clone());
                let (job, connection, answer) =
                    interactive::Connection::open(start, &Log::new(), patience, placement);
                self.client.post(core, job);
                (connection, answer)
            };
            if let Ok((result, logged)) = answer.await {
                self.log.push(logged);
                self.job = Some((connection, self.log.len()));
                return Ok(Verdict::Done(result));
            }
            match (&mut connection.verdict).await.map_err(|_| Error::Interrupted)?? {
                Verdict::Expired => self.client.node().report.count("expired interactive jobs"),
                verdict => return Ok(verdict),
            }
        }
    }
}
