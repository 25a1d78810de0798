//! Runs a local cluster under load while its nodes are killed, paused, partitioned and restarted.
//!
//! | module | contents |
//! |---|---|
//! | [`faults`] | the fault schedule |
//! | `nodes` | the node processes |
//! | `network` | network namespaces, for partitions |
//! | `sentinel` | Valkey with Sentinel, for comparison |
//! | `configuration` | the settings of each system, for the report |
//! | `health_check` | readiness polling, as a load balancer does it |
//! | [`effects`] | the effect of each fault on throughput and latency |
//!
//! The nodes and the load generator share this machine's CPUs and disk. A cluster on separate
//! machines has higher throughput and different failure modes.

mod configuration;
pub mod effects;
pub mod faults;
mod health_check;
pub(crate) mod network;
pub(crate) mod nodes;
mod sentinel;

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use serde::Serialize;

use crate::drivers::{Measurement, Preparation, RemoteTarget, Target, TargetError};
use crate::options::{ClusterOptions, MeasureOptions, Routing, TargetName};
use crate::workload::Workload;
use effects::FaultEffect;
use faults::{Action, FaultSchedule};
use health_check::HealthChecker;
use nodes::LocalCluster;

/// The default request timeout. A connection whose oldest request exceeds it is closed, so that
/// another node can be tried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A fault that has been injected.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct InjectedFault {
    /// Time since the start of the measurement.
    pub at_seconds: f64,
    /// The action, as in `kill node 2`.
    pub action: String,
}

#[derive(Debug)]
pub(crate) struct ClusterRun {
    pub(crate) target: TargetName,
    pub(crate) configuration: String,
    pub(crate) preparation: Preparation,
    pub(crate) measurement: Measurement,
    pub(crate) events: Vec<InjectedFault>,
    pub(crate) effects: Vec<FaultEffect>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error(transparent)]
    Nodes(#[from] nodes::Error),
    #[error(transparent)]
    Target(#[from] TargetError),
}

struct FaultInjector {
    nodes: LocalCluster,
    faults: FaultSchedule,
    injected: Vec<InjectedFault>,
    /// The first error from injecting a fault, such as a failed restart.
    failure: Option<nodes::Error>,
}

impl FaultInjector {
    fn inject_due(&mut self, elapsed: Duration) {
        while let Some(event) = self.faults.pop_due(elapsed) {
            let at_seconds = elapsed.as_secs_f64();
            self.injected.push(InjectedFault { at_seconds, action: event.to_string() });
            if let Err(error) = self.nodes.apply(event.node, event.action) {
                self.failure.get_or_insert(error);
            }
        }
    }
}

/// Starts the nodes and applies the load while injecting the faults. The nodes are stopped on
/// return, even after an error. `valkey` is as for [`LocalCluster::start`].
pub(crate) fn run(
    options: &ClusterOptions,
    valkey: Option<&[String]>,
    workload: &Workload,
) -> Result<ClusterRun, Error> {
    let nodes = LocalCluster::start(options, valkey)?;
    let url = nodes.url(options.consistency.as_deref().filter(|_| valkey.is_none()));
    let (first, level) = (nodes.first_address(), options.consistency.as_deref());
    let configuration = match valkey {
        Some(_) => configuration::of_valkey(&first, &nodes.admin_addresses()[0]),
        None => configuration::of_gridkv(&first, options.replica_count(), level),
    };
    let mut measure = with_fault_tolerance(&options.measure);
    if valkey.is_some() {
        // No server replies from a pause of the primary until the failover.
        (measure.routing, measure.reply_timeout) = (Routing::Plain, Duration::MAX);
    }
    let mut target = RemoteTarget::open(&url, workload.clone(), measure)?;
    let faults = options.faults()?;
    let is_ready = if valkey.is_some() { sentinel::is_primary } else { health_check::is_ready };
    // Clients leave a partitioned node only once that node, or its own Sentinel, tells them to.
    let _health_checker =
        (valkey.is_some() || faults.contains(Action::Drain) || faults.contains(Action::Partition))
            .then(|| HealthChecker::start(nodes.admin_addresses(), is_ready, target.readiness()));
    let preparation = target.prepare()?;
    let injector =
        Rc::new(RefCell::new(FaultInjector { nodes, faults, injected: Vec::new(), failure: None }));
    let shared = Rc::clone(&injector);
    target.on_tick(Box::new(move |elapsed| shared.borrow_mut().inject_due(elapsed)));
    let measurement = target.measure()?;
    drop(target);
    let mut injector = injector.borrow_mut();
    if let Some(error) = injector.failure.take() {
        return Err(error.into());
    }
    let events = std::mem::take(&mut injector.injected);
    injector.nodes.stop();
    let effects = effects::analyze(&events, &measurement.timeline);
    Ok(ClusterRun {
        target: TargetName::Remote(url),
        configuration,
        preparation,
        measurement,
        events,
        effects,
    })
}

/// Returns `options` adjusted so that an unreachable node does not end the run.
fn with_fault_tolerance(options: &MeasureOptions) -> MeasureOptions {
    let mut options = options.clone();
    // The client of one node must behave like the client of several.
    if options.routing == Routing::Auto {
        options.routing = Routing::Plain;
    }
    options.request_timeout.get_or_insert(REQUEST_TIMEOUT);
    if options.reconnect_for.is_zero() {
        options.reconnect_for = Duration::MAX;
    }
    options
}
