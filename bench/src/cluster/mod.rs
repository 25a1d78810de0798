//! Runs a local cluster under load while its nodes are killed, stopped, paused and restarted.
//!
//! | module | contents |
//! |---|---|
//! | [`faults`] | the fault schedule |
//! | `nodes` | the node processes |
//! | `health_check` | readiness polling, as a load balancer does it |
//! | [`effects`] | the effect of each fault on throughput and latency |
//!
//! The nodes and the load generator share this machine's CPUs and disk, and communicate over
//! loopback. A cluster on separate machines has higher throughput and different failure modes.

pub mod effects;
pub mod faults;
mod health_check;
pub(crate) mod nodes;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use serde::Serialize;

use crate::drivers::{Failure, Measurement, Preparation, RemoteTarget, Target};
use crate::options::{ClusterOptions, MeasureOptions, TargetName};
use crate::workload::Workload;
use effects::Effect;
use faults::Faults;
use health_check::HealthChecker;
use nodes::Nodes;

/// The default request timeout. A connection whose oldest request exceeds it is closed, so that
/// another node can be tried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A fault that has been injected.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct InjectedFault {
    /// Time since the start of the measurement.
    pub at_seconds: f64,
    /// The action, as in `kill node 2`.
    #[serde(rename = "what")]
    pub what: String,
}

#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) target: TargetName,
    pub(crate) preparation: Preparation,
    pub(crate) measurement: Measurement,
    pub(crate) events: Vec<InjectedFault>,
    pub(crate) effects: Vec<Effect>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Nodes(#[from] nodes::Error),
    #[error(transparent)]
    Target(#[from] Failure),
}

struct Chaos {
    nodes: Nodes,
    faults: Faults,
    done: Vec<InjectedFault>,
    /// The first error from injecting a fault, such as a failed restart.
    failure: Option<nodes::Error>,
}

impl Chaos {
    fn inject_due(&mut self, elapsed: Duration) {
        while let Some(event) = self.faults.next_due(elapsed) {
            let at_seconds = elapsed.as_secs_f64();
            self.done.push(InjectedFault { at_seconds, what: event.to_string() });
            if let Err(error) = self.nodes.perform(event.node, event.action) {
                self.failure.get_or_insert(error);
            }
        }
    }
}

/// Starts the nodes and applies the load while injecting the faults. The nodes are stopped on
/// return, even after an error.
pub(crate) fn run(options: &ClusterOptions, workload: &Workload) -> Result<Outcome, Error> {
    let nodes = Nodes::start(options)?;
    let url = nodes.url(options.consistency.as_deref());
    let measure = with_fault_tolerance(&options.measure);
    let mut target = RemoteTarget::open(&url, workload.clone(), measure)?;
    let preparation = target.prepare()?;
    let faults = options.faults()?;
    let follows = faults.has_drain_event();
    let _health_checker =
        follows.then(|| HealthChecker::start(nodes.admin_addresses(), target.readiness()));
    let chaos = Rc::new(RefCell::new(Chaos { nodes, faults, done: Vec::new(), failure: None }));
    let shared = Rc::clone(&chaos);
    target.on_tick(Box::new(move |elapsed| shared.borrow_mut().inject_due(elapsed)));
    let measurement = target.measure()?;
    drop(target);
    let mut chaos = chaos.borrow_mut();
    if let Some(error) = chaos.failure.take() {
        return Err(error.into());
    }
    let events = std::mem::take(&mut chaos.done);
    chaos.nodes.stop();
    let effects = effects::of(&events, &measurement.timeline);
    Ok(Outcome { target: TargetName::Remote(url), preparation, measurement, events, effects })
}

/// Returns `options` adjusted so that an unreachable node does not end the run.
fn with_fault_tolerance(options: &MeasureOptions) -> MeasureOptions {
    let mut options = options.clone();
    options.request_timeout.get_or_insert(REQUEST_TIMEOUT);
    if options.reconnect_for.is_zero() {
        options.reconnect_for = Duration::MAX;
    }
    options
}
