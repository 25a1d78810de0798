//! `gridkv drain`, `leave`, `remove`, `revoke`, `cancel`, `replicas`, `leaders`, `repair` and
//! `recover`: subcommands that modify a running cluster.

use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

use clap::{Arg, ArgGroup, ArgMatches, Command};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::Value;

use super::admin::{self, admin_address, admin_flags};
use super::{flag, optional, print_line, required, switch};

/// Interval at which progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Default time to wait for clients to disconnect from a draining node.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for which a leaving node may fail to report its status, as it does during shutdown.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn commands() -> [Command; 9] {
    let member =
        |help: &'static str| Arg::new("member").value_name("NODE").required(true).help(help);
    let no_wait = switch("no-wait", "returns without waiting for completion");
    let accept_loss = switch(
        "accept-loss",
        "proceeds even if some keys lose a majority of their replicas; writes held only by those \
         replicas are lost",
    );
    let wait = flag("wait", "TIME", "how long to wait for clients to disconnect [default: 30s]");
    let min_acks = "minimum number of replicas that must acknowledge a write [default: unchanged]";
    let lost_writes = "accepts the loss of acknowledged writes that no other member has";
    let drain = "prepares a node for shutdown: redirects its clients to other nodes and waits for \
                 them to disconnect";
    let force_leave = "proceeds even if fewer members remain than the replication factor; without \
                       a write quorum, writes are rejected until `gridkv replicas` lowers the \
                       replication factor";
    let remove =
        "removes a permanently lost member and re-replicates its data from the other replicas";
    let revoked = "the public key, or the name of the member that holds it; that member is removed";
    [
        Command::new("drain")
            .about(drain)
            .arg(switch("undo", "stops draining and serves clients again"))
            .arg(switch("force", "proceeds even if other members cannot keep all keys available"))
            .arg(wait.value_parser(humantime::parse_duration).conflicts_with("undo")),
        Command::new("leave")
            .about("migrates a running node's data to other members and waits until the node exits")
            .arg(switch("force", force_leave))
            .arg(&no_wait),
        Command::new("remove")
            .about(remove)
            .arg(member("the member's name or ID"))
            .arg(switch("force", "removes the member even if it is alive"))
            .arg(&accept_loss),
        Command::new("revoke")
            .about("permanently bans a node's key on all members")
            .arg(member(revoked))
            .arg(accept_loss),
        Command::new("cancel")
            .about("cancels a leave or a removal that has not finished")
            .arg(member("the member's name or ID")),
        Command::new("replicas")
            .about("changes the replication factor of the cluster")
            .arg(Arg::new("count").value_name("N").required(true).help("replicas per key, 1 to 16"))
            .arg(flag("min-acks", "M", min_acks)),
        Command::new("leaders")
            .about("places the leaders of the slots, and the clients of Sentinel discovery")
            .arg(flag("zone", "ZONE", "prefers the members that were started with this --zone"))
            .arg(switch("anywhere", "spreads them over all members, which is the default"))
            .group(ArgGroup::new("place").args(["zone", "anywhere"]).required(true)),
        Command::new("repair")
            .about("runs anti-entropy on all replicas now (exit status 1 if some may still differ)")
            .arg(no_wait),
        Command::new("recover")
            .about("lets a node serve again although no other replica has the data that it lost")
            .arg(switch("accept-loss", lost_writes).required(true)),
    ]
    .map(|command| command.args(admin_flags()))
}

pub(super) fn run(name: &str, matches: &ArgMatches) -> Result<(), String> {
    let address = &admin_address(matches)?;
    // Not every subcommand has every flag.
    let is_set = |flag| matches!(matches.try_get_one::<bool>(flag), Ok(Some(true)));
    let (is_forced, accepts_loss) = (is_set("force"), is_set("accept-loss"));
    let target = match name {
        "drain" => format!("/drain?undo={}&force={is_forced}", is_set("undo")),
        "leave" => format!("/leave?force={is_forced}"),
        "remove" => {
            let member = encoded_member(matches);
            format!("/remove?member={member}&force={is_forced}&accept_loss={accepts_loss}")
        }
        "revoke" => {
            format!("/revoke?member={}&accept_loss={accepts_loss}", encoded_member(matches))
        }
        "cancel" => format!("/cancel?member={}", encoded_member(matches)),
        "leaders" => {
            let zone = optional(matches, "zone").unwrap_or_default();
            format!("/leaders?zone={}", utf8_percent_encode(zone, NON_ALPHANUMERIC))
        }
        "recover" => "/recover".to_owned(),
        "replicas" => {
            // 0 leaves the minimum unchanged.
            let min_acks = optional(matches, "min-acks").unwrap_or("0");
            format!("/replicas?count={}&min_acks={min_acks}", required(matches, "count"))
        }
        "repair" => return repair(address, !is_set("no-wait")),
        _ => unreachable!("{name} is not one of `commands`"),
    };
    print_line(admin::post(address, &target)?.trim_end());
    match name {
        "drain" if !is_set("undo") => {
            let timeout = matches.get_one::<Duration>("wait").copied();
            if let Some(summary) = wait_until_drained(address, timeout.unwrap_or(DRAIN_TIMEOUT))? {
                // Another member may have failed in the meantime.
                admin::post(address, &target)?;
                print_line(&summary);
            }
        }
        "leave" if !is_set("no-wait") => wait_until_exited(address, STATUS_TIMEOUT)?,
        _ => {}
    }
    Ok(())
}

/// Returns the member argument, percent-encoded for a URL.
fn encoded_member(matches: &ArgMatches) -> String {
    utf8_percent_encode(required(matches, "member"), NON_ALPHANUMERIC).to_string()
}

/// Prints the number of clients that use data until it reaches zero or `timeout` elapses. Returns the
/// result, or `None` if the node has exited.
fn wait_until_drained(address: &str, timeout: Duration) -> Result<Option<String>, String> {
    let started_at = Instant::now();
    let mut last_printed = None;
    loop {
        let text = match admin::get(address, "/status") {
            Ok(text) => text,
            Err(_) if admin::is_closed(address) => return Ok(None),
            Err(error) => return Err(format!("stopping the node may cause an outage: {error}")),
        };
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        let client_count = status["data_clients"].as_u64().or_else(|| status["clients"].as_u64());
        let client_count = client_count.unwrap_or_default();
        if client_count == 0 {
            return Ok(Some("no clients remain; the node can be stopped".to_owned()));
        }
        if started_at.elapsed() >= timeout {
            return Ok(Some(format!(
                "{client_count} clients remain and will be disconnected when the node stops"
            )));
        }
        if last_printed.replace(client_count) != Some(client_count) {
            print_line(&format!("{client_count} clients are connected"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a cluster-wide repair and prints its progress. Fails if replicas may still differ.
fn repair(address: &str, should_wait: bool) -> Result<(), String> {
    // Repeating a request with the same ID polls the repair that it started.
    let target = format!("/repair?id={}", RandomState::new().hash_one(std::process::id()));
    let mut last_printed = None;
    loop {
        let text = admin::post(address, &target)?;
        let status: Value = serde_json::from_str(&text).unwrap_or_default();
        let Some(pending) = status["pending"].as_u64() else {
            return Err(format!("{address} does not report the progress of a repair"));
        };
        let problems = status["problems"].as_array().into_iter().flatten();
        let problems: Vec<&str> = problems.filter_map(Value::as_str).collect();
        if pending == 0 || !should_wait {
            if !problems.is_empty() {
                return Err(format!("replicas may still differ: {}", problems.join("; ")));
            }
            let summary =
                if should_wait { "all replicas are equal" } else { "the repair has started" };
            print_line(summary);
            return Ok(());
        }
        if last_printed.replace(pending) != Some(pending) {
            print_line(&format!("{pending} anti-entropy sessions are pending"));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the migration progress of a leaving node until it exits. Fails if it exits without having left, if
/// the departure is cancelled, or if the node has not reported its status for `timeout`.
fn wait_until_exited(address: &str, timeout: Duration) -> Result<(), String> {
    let (mut last_printed, mut has_left) = (None, false);
    let mut responded_at = Instant::now();
    loop {
        match admin::get(address, "/status") {
            Ok(text) => {
                responded_at = Instant::now();
                let status: Value = serde_json::from_str(&text).unwrap_or_default();
                has_left |= status["has_left"] == true;
                if !has_left && is_staying(&status) {
                    return Err("the departure was cancelled: the node remains a member".to_owned());
                }
                let moving = status["migrating_slots"].as_u64().unwrap_or_default();
                if last_printed.replace(moving) != Some(moving) && moving > 0 {
                    print_line(&format!("{moving} slots are migrating"));
                }
            }
            Err(_) if admin::is_closed(address) => break,
            Err(error) if responded_at.elapsed() >= timeout => {
                return Err(format!("the node may not have left the cluster: {error}"));
            }
            Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    if !has_left {
        return Err("the node has exited without confirming that it has left; run `gridkv status` on another member".to_owned());
    }
    print_line("the node has left the cluster, and has exited");
    Ok(())
}

/// Returns true if the node that reports this status is a member, and is not leaving.
fn is_staying(status: &Value) -> bool {
    let items = |name: &str| status[name].as_array().into_iter().flatten();
    items("members")
        .find(|it| it["is_self"] == true && it["node"] != 0)
        .is_some_and(|own| items("leaving").all(|name| *name != own["id"]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drain_fails_unless_a_silent_node_has_exited() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("ops:secret@{}", listener.local_addr().unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| drop(listener.accept()));
            let error = wait_until_drained(&address, Duration::ZERO).unwrap_err();
            assert!(error.contains("outage") && !error.contains("secret"), "{error}");
        });
        drop(listener);
        assert_eq!(wait_until_drained(&address, Duration::ZERO), Ok(None));
    }

    #[test]
    fn leave_fails_without_a_confirmation() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = format!("ops@{}", listener.local_addr().unwrap());
        std::thread::scope(|scope| {
            scope.spawn(|| drop(listener.accept()));
            assert!(wait_until_exited(&address, Duration::ZERO).is_err());
        });
        drop(listener);
        assert!(wait_until_exited(&address, Duration::ZERO).unwrap_err().contains("has exited"));
    }
}
