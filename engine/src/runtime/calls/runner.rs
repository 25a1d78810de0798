//! Runs a group of calls on their core.

use std::cell::RefCell;

use gridkv_cluster::Token;
use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Job;
use gridkv_core::machine::{self, Core, EmbeddedCall};
use gridkv_core::shard::Shards;
use gridkv_core::wait::{Completed, DurablePoints, add_hold};
use smallvec::SmallVec;

use super::group::Submission;

/// The records of this many calls are prefetched together.
const PREFETCH_COUNT: usize = 16;
const SPARE_COUNT_MAX: usize = 256;

thread_local! {
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    static SPARE: RefCell<Vec<Box<Results>>> = const { RefCell::new(Vec::new()) };
}

/// The results of the calls that have run at once, until they are durable.
#[derive(Default)]
struct Results {
    submission: Option<Submission>,
    /// The emptied vector of the group.
    buffer: Vec<(Token, Call)>,
    results: Vec<(usize, Completed<Result<Output, Error>>)>,
}

/// Runs the calls in order. Each call that has to wait becomes a separate job.
pub(crate) fn run(core: &mut Core, mut submission: Submission) {
    let mut job = SPARE.with_borrow_mut(Vec::pop).unwrap_or_default();
    let ((mut calls, levels), mut holds) = (submission.start(), DurablePoints::new());
    let mut rest = calls.drain(..);
    for index in 0.. {
        if index % PREFETCH_COUNT == 0 && rest.len() > 1 {
            let tokens = rest.as_slice().iter().take(PREFETCH_COUNT).map(|it| it.0);
            core.shards.prefetch(&tokens.collect::<SmallVec<[_; PREFETCH_COUNT]>>());
        }
        let Some((token, call)) = rest.next() else { break };
        if let Some(done) = core.try_run(EmbeddedCall { token, call: &call }) {
            done.hold.into_iter().for_each(|hold| add_hold(&mut holds, hold));
            job.results.push((index, done));
        } else {
            let deferred = call.into_job(token, levels, submission.split_off(index));
            core.submit(machine::Submission::DeferredCall(deferred));
        }
    }
    drop(rest);
    (job.submission, job.buffer) = (Some(submission), calls);
    core.finish_when_durable(job, holds);
}

impl Job for Results {
    fn token(&self) -> Option<Token> {
        None
    }

    fn is_retryable(&self) -> bool {
        false
    }

    fn run(&mut self, _: &mut Shards) {
        unreachable!("the calls have run");
    }

    fn finish(mut self: Box<Self>, outcome: Result<(), Error>) {
        let Self { submission, buffer, results } = &mut *self;
        let results = results.drain(..).map(|(index, Completed { result, hold })| match &outcome {
            Err(error) if hold.is_some() => (index, Err(error.clone())),
            _ => (index, result),
        });
        submission
            .take()
            .expect("a job finishes once")
            .complete(results, Some(std::mem::take(buffer)));
        SPARE
            .with_borrow_mut(|spare| spare.extend((spare.len() < SPARE_COUNT_MAX).then_some(self)));
    }
}
