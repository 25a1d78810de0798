//! The commands that a session leaves to the tasks of its host.

use std::cell::Cell;
use std::rc::Rc;

use gridkv_cluster::model::token::database::Database;
use gridkv_core::commands::scan::{ScanCommand, StepRequest};
use gridkv_core::exec::transaction::Watch;
use gridkv_core::exec::{Command, job};
use gridkv_core::reply_to::ReplyPosition;
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Protocol, Reply};
use gridkv_core::scan;
use gridkv_core::shard::Key;

use super::client::Connection;
use crate::token_of;

/// A reply, in chunks.
type Chunks = Vec<Vec<u8>>;

pub(super) struct Task {
    pub(super) command: &'static Command,
    pub(super) args: Vec<Vec<u8>>,
    pub(super) reply_position: ReplyPosition,
}

fn ok() -> Chunks {
    vec![b"+OK\r\n".to_vec()]
}

impl Connection {
    pub(super) async fn run_task(&self, task: &Task) -> Chunks {
        let result = match task.command.name {
            "watch" => self.watch(&task.args[1..]).await,
            "scan" | "clusterscan" | "keys" => self.scan(&task.args).await,
            "flushall" => self.flush(None).await,
            "flushdb" => self.flush(Some(Database::ZERO)).await,
            name => unreachable!("clients do not send {name}"),
        };
        result.unwrap_or_else(|failure| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, Protocol::Resp2).error(failure);
            vec![reply]
        })
    }

    async fn watch(&self, keys: &[Vec<u8>]) -> Result<Chunks, Failure> {
        let mut watches = Vec::new();
        for key in keys {
            let (token, key) = (token_of(key), key.clone());
            let (job, job_result) = job::retryable(move |shards| {
                Watch::capture(shards.by_token(token), Key { bytes: &key, token })
            });
            watches.push(self.call(self.core_of(token), job, job_result).await?);
        }
        self.node().session(self.id).client.watches.extend(watches);
        Ok(ok())
    }

    async fn scan(&self, args: &[Vec<u8>]) -> Result<Chunks, Failure> {
        let mut listing = ScanCommand::parse(args, usize::MAX).expect("clients send valid scans");
        while let Some(StepRequest { from, budget, pattern }) = listing.poll_step(Some) {
            let (job, job_result) = job::scan_step(move |shards| {
                scan::by_token(shards, from, budget, |key| pattern.matches(key))
            });
            let step = self.call(self.core_of(from), job, job_result).await?;
            listing.on_step(step).expect("a scan stays within its limits");
        }
        Ok(listing.into_reply())
    }

    async fn flush(&self, database: Option<Database>) -> Result<Chunks, Failure> {
        let result = Rc::new(Cell::new(None));
        let sender = Rc::clone(&result);
        self.node().core(self.core).flush(database, Box::new(move |end| sender.set(Some(end))));
        self.wait_for(|_| result.take()).await.map(|_| ok())
    }
}
