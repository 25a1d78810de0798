//! The `embedded` target: an in-process engine, called through its API from other threads.

use std::collections::BTreeSet;

use futures_lite::future::block_on;
use futures_util::future::join_all;
use gridkv::{Batch, BatchResult, Error, Handle};

use super::callers::{OwnedRequest, StoreClient, run_load};
use super::engine::{EngineHolder, ttl_options};
use super::{Measurement, Preparation, Target, TargetError};
use crate::error_text;
use crate::options::{CallStyle, MeasureOptions};
use crate::proc::online_cpus;
use crate::record::RequestOutcome;
use crate::workload::{Operation, Workload};

/// The `embedded` target.
pub struct EmbeddedTarget {
    slot: EngineHolder,
}

impl EmbeddedTarget {
    /// Creates the target. The engine is opened by [`Target::prepare`].
    pub fn new(workload: Workload, options: MeasureOptions) -> Self {
        Self { slot: EngineHolder::new(workload, options) }
    }
}

impl Target for EmbeddedTarget {
    fn prepare(&mut self) -> Result<Preparation, TargetError> {
        let (workload, style) = (&self.slot.workload, self.slot.options.engine.calls);
        if let Some(operation) = workload.mix.operations().find(|&it| !is_supported(it, style)) {
            let api = if style == CallStyle::Batch { "batch" } else { "embedded" };
            let reason = format!("the {api} API has no {}", workload.operation_name(operation));
            return Err(TargetError::Unsupported { target: "embedded".to_owned(), reason });
        }
        self.slot.prepare()
    }

    fn measure(&mut self) -> Result<Measurement, TargetError> {
        let (workload, options) = (self.slot.workload.clone(), self.slot.options.clone());
        let engine = self.slot.engine()?;
        let engine_cpus: BTreeSet<usize> = engine.cpus().iter().copied().collect();
        let cpus = match &options.client_cpus {
            Some(list) => list.0.clone(),
            None => &online_cpus() - &engine_cpus,
        };
        let new_client = |_| -> Box<dyn StoreClient> {
            Box::new(EngineClient { style: options.engine.calls, handle: engine.handle.clone() })
        };
        let clients = (0..options.threads).map(new_client).collect();
        let mut measurement = run_load(clients, &workload, &options, &cpus)?;
        measurement.engine_cpus = engine.cpus().to_vec();
        if let Some(server) = &mut measurement.server {
            server.pinned_cpus = engine_cpus;
        }
        Ok(measurement)
    }

    fn release(&mut self) {
        self.slot.close();
    }
}

/// Returns true if the engine's API supports `operation` in this call style.
fn is_supported(operation: Operation, style: CallStyle) -> bool {
    match operation {
        Operation::Get
        | Operation::Set
        | Operation::Insert
        | Operation::Delete
        | Operation::Increment
        | Operation::Scan => true,
        Operation::ReadModifyWrite | Operation::Exists => style != CallStyle::Batch,
        Operation::Append | Operation::Command(_) => false,
    }
}

/// Translates requests into engine API calls.
struct EngineClient {
    style: CallStyle,
    handle: Handle,
}

impl StoreClient for EngineClient {
    fn execute(&mut self, requests: &mut [OwnedRequest]) -> Vec<Result<RequestOutcome, String>> {
        match self.style {
            CallStyle::Blocking => {
                let futures = requests.iter_mut().map(|it| execute(&self.handle, it));
                futures.map(|future| block_on(future).map_err(error_text)).collect()
            }
            CallStyle::Async => {
                let futures = requests.iter_mut().map(|it| execute(&self.handle, it));
                block_on(join_all(futures)).into_iter().map(|it| it.map_err(error_text)).collect()
            }
            CallStyle::Batch => self.execute_batch(requests),
        }
    }
}

impl EngineClient {
    fn execute_batch(&self, requests: &mut [OwnedRequest]) -> Vec<Result<RequestOutcome, String>> {
        let row_counts: Vec<usize> = requests.iter().map(|it| it.rows.len().max(1)).collect();
        let batch = requests.iter_mut().fold(self.handle.batch(), add_to_batch);
        let mut results = batch.run_blocking().into_iter();
        let next_result = |row_count| {
            // The result of a scan is its first error, or else the result of its first row.
            let rows = results.by_ref().take(row_count).map(|row| row.map(batch_outcome));
            let result = rows.reduce(|first, row| first.and_then(|outcome| row.and(Ok(outcome))));
            result.expect("a batch has one result per operation").map_err(error_text)
        };
        row_counts.into_iter().map(next_result).collect()
    }
}

fn add_to_batch(batch: Batch, request: &mut OwnedRequest) -> Batch {
    let key = std::mem::take(&mut request.key);
    let value = std::mem::take(&mut request.value);
    match request.operation {
        Operation::Scan => request.rows.drain(..).fold(batch, Batch::get),
        Operation::Delete => batch.delete(key),
        Operation::Increment => batch.increment(key, 1),
        Operation::Set | Operation::Insert => match request.time_to_live {
            None => batch.set(key, value),
            Some(ttl) => batch.set_with(key, value, ttl_options(ttl)),
        },
        Operation::Get => batch.get(key),
        other => unreachable!("{other:?} was rejected when the target was prepared"),
    }
}

fn batch_outcome(result: BatchResult) -> RequestOutcome {
    match result {
        BatchResult::Value(None) | BatchResult::Deleted(false) => RequestOutcome::Miss,
        _ => RequestOutcome::Success,
    }
}

async fn execute(handle: &Handle, request: &mut OwnedRequest) -> Result<RequestOutcome, Error> {
    let key = &request.key;
    let write = async |value| match request.time_to_live {
        None => handle.set(key, value).await.map(|()| RequestOutcome::Success),
        Some(ttl) => {
            handle.set_with(key, value, ttl_options(ttl)).await.map(|_| RequestOutcome::Success)
        }
    };
    let value = std::mem::take(&mut request.value);
    match request.operation {
        Operation::Get => Ok(RequestOutcome::hit_or_miss(handle.get(key).await?.is_some())),
        Operation::Set | Operation::Insert => write(value).await,
        Operation::ReadModifyWrite => {
            handle.get(key).await?;
            write(value).await
        }
        Operation::Scan => {
            let rows = join_all(request.rows.iter().map(|row| handle.get(row))).await;
            rows.into_iter().collect::<Result<Vec<_>, Error>>().map(|_| RequestOutcome::Success)
        }
        Operation::Delete => handle.delete(key).await.map(RequestOutcome::hit_or_miss),
        Operation::Exists => handle.exists(key).await.map(RequestOutcome::hit_or_miss),
        Operation::Increment => handle.increment(key, 1).await.map(|_| RequestOutcome::Success),
        Operation::Append | Operation::Command(_) => {
            unreachable!("rejected when the target was prepared")
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::options::parse_measure;

    fn measure(line: &str) -> Measurement {
        let options = parse_measure("embedded", line);
        let mut target = EmbeddedTarget::new(options.workload.workload().unwrap(), options);
        target.prepare().unwrap();
        target.measure().unwrap()
    }

    #[test]
    fn each_call_style_completes_every_request() {
        for line in [
            "-n 501 --threads 2",
            "-n 2003 --calls async -P 16",
            "-n 2003 --calls batch -P 16",
            "-n 503 --calls async -P 8 --rate 100000",
        ] {
            let measurement = measure(&format!("{line} --keys 100 --load --warmup 5ms"));
            let count: u64 = line.split(' ').nth(1).unwrap().parse().unwrap();
            assert_eq!(measurement.recorder.completed, count, "{line}");
            assert_eq!(measurement.recorder.merged_latencies().count(), count);
            assert_eq!(measurement.recorder.missing, 0);
            assert!(measurement.window > Duration::ZERO);
        }
    }

    #[test]
    fn keys_that_were_not_loaded_are_missing() {
        let recorder = measure("-n 100 --keys 100 --reads 1 --warmup 0s").recorder;
        assert_eq!((recorder.completed, recorder.missing), (100, 100));
    }

    #[test]
    fn set_on_miss_fills_the_cache() {
        for style in ["blocking", "async", "batch"] {
            let line = format!("--set-on-miss --keys 20 -n 400 --warmup 0s --calls {style}");
            let recorder = measure(&line).recorder;
            assert_eq!((recorder.completed, recorder.hit_rate()), (400, Some(0.95)), "{style}");
        }
    }
}
