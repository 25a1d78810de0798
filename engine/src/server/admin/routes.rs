//! The endpoints of the admin port. Each blocks its thread until the cores have replied.

use std::sync::atomic::Ordering;

use std::fmt::Display;

use futures_lite::future::block_on;
use gridkv_core::error::Error;
use percent_encoding::percent_decode_str;

use super::live;
use super::overview::Overview;
use crate::api::handle::Handle;
use crate::api::health::Health;
use crate::clock::wall_time;
use crate::peers::control::changes::{self, AdminRequest};
use crate::peers::status::reports::{StopImpact, stop_impact};
use crate::peers::{backup, repair};

pub(super) struct Response {
    pub(super) status: u16,
    pub(super) body: String,
}

impl Response {
    /// Creates a response whose body is `text` and a line feed.
    pub(super) fn line(status: u16, text: impl Display) -> Self {
        Self { status, body: format!("{text}\n") }
    }

    pub(super) fn unavailable(reason: impl Display) -> Self {
        Self::line(503, reason)
    }

    /// Reports an operation that was either carried out or rejected.
    fn from_outcome(outcome: Result<String, String>) -> Self {
        outcome.map_or_else(|reason| Self::line(409, reason), |summary| Self::line(200, summary))
    }
}

pub(super) fn get(target: &str, handle: &Handle) -> Result<Response, Error> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let ok = |body| Response { status: 200, body };
    Ok(match path {
        "/" => ok(live::page()),
        // The caller streams the events.
        "/live" => ok(String::new()),
        "/metrics" => ok(block_on(handle.render_metrics(query == "per_core=1"))?),
        "/status" => serde_json::to_string(&block_on(Overview::collect(handle))?)
            .map_or_else(Response::unavailable, |json| Response::line(200, json)),
        "/healthz" => match handle.stopped_cores().as_slice() {
            [] if handle.node().is_deadlocked.load(Ordering::Relaxed) => {
                Response::unavailable("requests make no progress; see /readyz")
            }
            [] => Response::line(200, "ok"),
            stopped => Response::unavailable(format!("stopped cores: {stopped:?}")),
        },
        "/readyz" => readiness(&block_on(handle.health())?, Health::is_ready),
        "/readyz/writes" => readiness(&block_on(handle.health())?, Health::accepts_writes),
        _ => {
            let paths = "/, /metrics, /status, /healthz, /readyz";
            Response::line(404, format!("not found; available paths: {paths}"))
        }
    })
}

fn readiness(health: &Health, is_ready: fn(&Health) -> bool) -> Response {
    if is_ready(health) {
        match &health.writes_refused {
            _ if health.is_partly_available => Response::line(
                200,
                format!("ready for some requests; {}", health.unready.join("; ")),
            ),
            Some(reason) => Response::line(200, format!("ready for reads and deletions; {reason}")),
            None => Response::line(200, "ready"),
        }
    } else if health.reasons().is_empty() {
        Response::unavailable("announcing this node to the other members, and electing its leaders")
    } else {
        Response::unavailable(health.reasons().join("\n"))
    }
}

/// The paths of [`post`].
pub(super) const OPERATIONS: [&str; 10] = [
    "/drain",
    "/leave",
    "/remove",
    "/revoke",
    "/cancel",
    "/replicas",
    "/leaders",
    "/repair",
    "/recover",
    "/snapshot",
];

/// The query parameters of [`post`].
const PARAMETERS: [&str; 9] =
    ["accept_loss", "count", "force", "id", "member", "min_acks", "name", "undo", "zone"];

/// Executes an operator command sent by `gridkv drain`, `leave`, `remove` and similar subcommands.
pub(super) fn post(target: &str, handle: &Handle) -> Result<Response, Error> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut names = query.split('&').map(|pair| pair.split_once('=').map_or(pair, |it| it.0));
    if names.any(|name| !name.is_empty() && !PARAMETERS.contains(&name)) {
        let known = PARAMETERS.join(", ");
        return Ok(Response::line(400, format!("unknown parameter; expected some of: {known}")));
    }
    let param = |name: &str| {
        let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let (_, value) = pairs.find(|(key, _)| *key == name)?;
        Some(percent_decode_str(value).decode_utf8_lossy().into_owned())
    };
    let is_set = |name| param(name).is_some_and(|value| value == "true");
    let (is_forced, accepts_loss) = (is_set("force"), is_set("accept_loss"));
    let request = match (path, param("member").filter(|name| !name.is_empty())) {
        ("/snapshot", _) => return Ok(snapshot(handle, param("name"))),
        ("/drain", _) if is_set("undo") => {
            block_on(handle.drain(false))?;
            return Ok(Response::line(200, "no longer draining: clients are served again"));
        }
        ("/drain", _) => return drain(handle, is_forced),
        ("/repair", _) => return start_repair(handle, param("id")),
        ("/leave", _) => AdminRequest::Leave { is_forced },
        ("/recover", _) => AdminRequest::AcceptLoss,
        ("/remove", Some(member)) => AdminRequest::Remove { member, is_forced, accepts_loss },
        ("/revoke", Some(member)) => AdminRequest::Revoke { member, accepts_loss },
        ("/cancel", Some(member)) => AdminRequest::CancelLeave { member },
        ("/remove" | "/revoke" | "/cancel", None) => {
            return Ok(Response::line(400, "missing parameter member=NAME"));
        }
        ("/leaders", _) => match param("zone") {
            Some(zone) => AdminRequest::SetLeaderZone(zone),
            None => return Ok(Response::line(400, "missing parameter zone=NAME")),
        },
        ("/replicas", _) => {
            // A missing parameter becomes 0: refused for `count`, unchanged for `min_acks`.
            let number = |name| param(name).map_or(Some(0), |text| text.parse::<u8>().ok());
            let Some((count, write_min)) = number("count").zip(number("min_acks")) else {
                return Ok(Response::line(400, "expected count=N and optionally min_acks=M"));
            };
            AdminRequest::SetReplicas(count, write_min)
        }
        _ => {
            let text = format!("not found; available operations: {}", OPERATIONS.join(", "));
            return Ok(Response::line(404, text));
        }
    };
    block_on(changes::execute(handle, request)).map(Response::from_outcome)
}

fn snapshot(handle: &Handle, name: Option<String>) -> Response {
    let Some(name) = name else { return Response::line(400, "missing parameter name=NAME") };
    match backup::snapshot_cluster(handle, &name) {
        Ok(lines) => Response::line(200, lines.join("\n")),
        Err(error) => Response::line(409, error),
    }
}

fn drain(handle: &Handle, is_forced: bool) -> Result<Response, Error> {
    let mut impact = block_on(stop_impact(handle))?;
    let was_draining = handle.node().draining.load(Ordering::Acquire);
    if is_forced || !matches!(impact, StopImpact::Outage(_)) {
        block_on(handle.drain(true))?;
        // Another member may have started to drain at the same time.
        impact = block_on(stop_impact(handle))?;
    }
    let warning = match impact {
        StopImpact::None => String::new(),
        StopImpact::Unavoidable(count) => format!(
            "\nwarning: {count} slots have too few replicas to stay available while this node is stopped"
        ),
        StopImpact::Outage(reason) if is_forced => format!("\nwarning: {reason}"),
        StopImpact::Outage(reason) => {
            if !was_draining && handle.node().draining.load(Ordering::Acquire) {
                block_on(handle.drain(false))?;
            }
            return Ok(Response::line(409, format!("{reason}; fix that first, or use --force")));
        }
    };
    Ok(Response::line(200, format!("draining: clients are directed to other nodes{warning}")))
}

/// Starts a repair, or resumes the one with this `id`. Returns its status as a JSON object.
fn start_repair(handle: &Handle, id: Option<String>) -> Result<Response, Error> {
    if !handle.is_replicated() {
        return Ok(Response::line(409, "this node is not part of a cluster"));
    }
    let Ok(id) = id.map_or_else(|| Ok(wall_time().as_millis()), |id| id.parse()) else {
        return Ok(Response::line(400, "id must be a number"));
    };
    let status = block_on(repair::repair(handle, id))?;
    Ok(Response::line(200, serde_json::json!(status)))
}
