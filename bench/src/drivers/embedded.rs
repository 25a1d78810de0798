//! The `embedded` target: an in-process engine, called through its API from other threads.

use std::collections::BTreeSet;

use futures_lite::future::block_on;
use futures_util::future::join_all;
use gridkv::calls::{BatchEntry, BatchResults};
use gridkv::{Batch, Error, Handle};

use super::callers::{OwnedRequest, StoreClient, run_load};
use super::embedded_queues::run_queues;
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
        let api = if style == CallStyle::Batch { "batch" } else { "embedded" };
        let missing = match workload.queue() {
            Some(_) if style == CallStyle::Batch => Some("claim"),
            Some(kind) if kind.name == "queue-stream" => None,
            Some(_) => Some("such queue: use queue-stream"),
            None => (workload.mix.operations())
                .find(|&it| !is_supported(it, style))
                .map(|it| workload.operation_name(it)),
        };
        if let Some(missing) = missing {
            let reason = format!("the {api} API has no {missing}");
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
        let mut measurement = if workload.queue().is_some() {
            run_queues(&engine.handle, &workload, &options, &cpus)?
        } else {
            run_load((0..options.threads).map(new_client).collect(), &workload, &options, &cpus)?
        };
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
        if self.style == CallStyle::Batch {
            return self.execute_batch(requests);
        }
        run_all(self.style, requests.iter_mut().map(|it| execute(&self.handle, it)))
    }
}

/// Runs calls one after another in the blocking style, and otherwise concurrently.
pub(super) fn run_all<T>(
    style: CallStyle,
    calls: impl Iterator<Item = impl Future<Output = Result<T, Error>>>,
) -> Vec<Result<T, String>> {
    if style == CallStyle::Blocking {
        calls.map(|call| block_on(call).map_err(error_text)).collect()
    } else {
        block_on(join_all(calls)).into_iter().map(|it| it.map_err(error_text)).collect()
    }
}

impl EngineClient {
    fn execute_batch(&self, requests: &mut [OwnedRequest]) -> Vec<Result<RequestOutcome, String>> {
        let batch = self.handle.batch();
        let entries: Vec<_> = requests.iter().map(|it| add_to_batch(&batch, it)).collect();
        let mut results = batch.run_blocking();
        entries.into_iter().map(|it| it.outcome(&mut results).map_err(error_text)).collect()
    }
}

/// The operations of one request in a batch.
enum Entry {
    Get(BatchEntry<Option<Vec<u8>>>),
    Scan(Vec<BatchEntry<Option<Vec<u8>>>>),
    Delete(BatchEntry<bool>),
    Increment(BatchEntry<i64>),
    Set(BatchEntry<()>),
    SetWith(BatchEntry<gridkv::SetOutcome>),
}

fn add_to_batch(
    batch: &Batch,
    OwnedRequest { key, value, rows, operation, time_to_live, .. }: &OwnedRequest,
) -> Entry {
    match (operation, time_to_live) {
        (Operation::Get, _) => Entry::Get(batch.get(key)),
        (Operation::Scan, _) => Entry::Scan(rows.iter().map(|row| batch.get(row)).collect()),
        (Operation::Delete, _) => Entry::Delete(batch.delete(key)),
        (Operation::Increment, _) => Entry::Increment(batch.increment(key, 1)),
        (Operation::Set | Operation::Insert, None) => Entry::Set(batch.set(key, value)),
        (Operation::Set | Operation::Insert, Some(ttl)) => {
            Entry::SetWith(batch.set_with(key, value, ttl_options(*ttl)))
        }
        (other, _) => unreachable!("{other:?} was rejected when the target was prepared"),
    }
}

impl Entry {
    fn outcome(self, results: &mut BatchResults) -> Result<RequestOutcome, Error> {
        let is_hit = match self {
            Self::Get(it) => results.take(it)?.is_some(),
            Self::Delete(it) => results.take(it)?,
            Self::Scan(rows) => {
                rows.into_iter().try_fold(true, |_, it| results.take(it).map(|_| true))?
            }
            Self::Increment(it) => results.take(it).map(|_| true)?,
            Self::Set(it) => results.take(it).map(|()| true)?,
            Self::SetWith(it) => results.take(it).map(|_| true)?,
        };
        Ok(RequestOutcome::hit_or_miss(is_hit))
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
    fn queues_account_for_every_job() {
        for line in ["--mix push=1", "--threads 2", "--consumers 3 --calls async -P 4"] {
            let line = format!("--workload queue-stream -n 2000 --warmup 0s {line}");
            let counts = measure(&line).recorder.jobs.unwrap().counts;
            assert_eq!((counts.lost, counts.duplicated, counts.reordered), (0, 0, 0), "{line}");
            assert!(counts.acknowledged >= 1_000, "{line}: {counts}");
            assert!(counts.waiting == 2_000 || !line.contains("--mix"), "{line}: {counts}");
            assert!(counts.waiting < 1_000 || !line.contains("--threads"), "{line}: {counts}");
        }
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
