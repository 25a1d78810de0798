//! Who may read the admin port, and who may give orders there.
//!
//! | request | answered |
//! |---|---|
//! | `/healthz`, `/readyz` | always: supervisors have no password |
//! | others, where clients need a password | with the password of a user who may do that |
//! | others, where clients need none | to clients of the same machine, as protected mode says |
//!
//! # Web pages
//!
//! A browser sends requests for any page to any address, also to ports of its own machine. It names the
//! page's site in `Origin` and `Sec-Fetch-Site`, so requests for other sites are refused. A site can also let its own name
//! point to this node (DNS rebinding); then `Host` has that name. Where no password protects the node,
//! `Host` must therefore be a name that no stranger can own: an IP address, a name without a dot (a
//! service of Kubernetes or Compose), one below a domain that exists in private networks only, or a name
//! from the node's options.

use std::net::{IpAddr, SocketAddr};

use futures_lite::future::block_on;
use gridkv_core::commands::table::command_of;

use super::{HttpRequest, Method};
use crate::api::handle::Handle;
use crate::config::{ClientCertificates, Config};
use crate::runtime::state::CoreState;

/// Domains that nobody can register, and that of services in Kubernetes.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".svc"];

/// The reason why a request is refused.
pub(super) struct Refusal {
    pub(super) status: u16,
    pub(super) text: String,
    /// Whether a password was wrong, so that the answer has to be delayed.
    pub(super) is_guess: bool,
}

impl Refusal {
    fn new(status: u16, text: impl Into<String>) -> Self {
        Self { status, text: text.into(), is_guess: false }
    }
}

/// Checks that a client may send a request. A GET takes a user who may send `INFO`, a POST one who may
/// send `SHUTDOWN`, if the port asks for users.
pub(super) fn check(
    request: &HttpRequest,
    handle: &Handle,
    client: SocketAddr,
) -> Result<(), Refusal> {
    if request.is_probe() {
        return Ok(());
    }
    let (node, host) = (handle.node(), request.host.as_deref());
    let is_foreign = |origin: &str| origin.split_once("://").map(|(_, site)| site) != host;
    // A link on any site may lead to the status page, so only orders are judged by this header.
    let is_foreign_order = request.method == Method::Post
        && request.fetch_site.as_deref().is_some_and(|it| !matches!(it, "same-origin" | "none"));
    if request.origin.as_deref().is_some_and(is_foreign) || is_foreign_order {
        return Err(Refusal::new(403, "a web page of another site may not ask this node\n"));
    }
    let is_open = node.server().users.are_open();
    if is_open {
        if !client.ip().to_canonical().is_loopback() && is_protected(handle) {
            let text = "this node has no password, and so answers its own machine only, but for /healthz and \
                        /readyz: set one (--password, GRIDKV_PASSWORD), or say --protected-mode no\n";
            return Err(Refusal::new(403, text));
        }
        if !host.is_none_or(|host| is_own_name(host, &node.config)) {
            let text = "this node has no password, and so answers to no public name: ask it by its IP address, set \
                        a password, or give it the name with --announce\n";
            return Err(Refusal::new(403, text));
        }
    }
    if asks_for_users(handle) { check_user(request, handle) } else { Ok(()) }
}

fn asks_for_users(handle: &Handle) -> bool {
    handle.node().config.admin_auth.unwrap_or_else(|| !handle.node().server().users.are_open())
}

/// The user of a request that has passed [`check`], for the log; `None` where the port checks no passwords.
pub(super) fn user_of(request: &HttpRequest, handle: &Handle) -> Option<String> {
    let (name, _) = request.credentials.as_ref().filter(|_| asks_for_users(handle))?;
    Some(name.escape_ascii().to_string())
}

/// Whether only clients of this machine are served while no password is needed.
fn is_protected(handle: &Handle) -> bool {
    let config = &handle.node().config;
    let are_known =
        config.admin_tls && config.tls.client_certificates == ClientCertificates::Required;
    // The setting may have changed since the start. A core that has stopped cannot tell.
    !are_known
        && block_on(handle.on_core(0, |state: &mut CoreState| state.settings.is_protected))
            .unwrap_or(true)
}

/// Whether a `Host` header has a name that belongs to this node, and to no web site.
fn is_own_name(host: &str, config: &Config) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let bare = name.trim_start_matches('[').trim_end_matches(']');
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let announced = [&config.announce, &config.cluster.announce];
    bare.parse::<IpAddr>().is_ok()
        || !name.contains('.')
        || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        || announced.into_iter().flatten().any(|it| it.host.eq_ignore_ascii_case(&name))
}

fn check_user(request: &HttpRequest, handle: &Handle) -> Result<(), Refusal> {
    let (name, password) = match &request.credentials {
        Some((name, password)) => (&name[..], &password[..]),
        // If the default user needs no password, none is needed here.
        None => (&b"default"[..], &b""[..]),
    };
    let Some(user) = handle.node().server().users.authenticate(name, password) else {
        let text = "a user and a password of the node are needed: GRIDKV_PASSWORD has the password for the \
                    commands of gridkv, and --admin USER@ADDR the user\n";
        let is_guess = request.credentials.is_some();
        return Err(Refusal { is_guess, ..Refusal::new(401, text) });
    };
    let word: &[u8] = if request.method == Method::Get { b"INFO" } else { b"SHUTDOWN" };
    let command = command_of(word, || None).expect("the command is in the table");
    user.check(command, &[word]).map_err(|_| {
        let word = String::from_utf8_lossy(word);
        Refusal::new(403, format!("this takes a user who may send {word}\n"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Host may not be a name that strangers can own.
    #[test]
    fn foreign_host_name_is_refused() {
        let mut config = Config::default();
        config.set("announce", "kv.example.com:7379").unwrap();
        for own in [
            "127.0.0.1:7381",
            "10.1.2.3",
            "[::1]:7381",
            "[fd00::1]",
            "localhost:7381",
            "gridkv",
            "gridkv-0:7381",
            "gridkv-0.gridkv.prod.svc",
            "gridkv-0.gridkv.prod.svc.cluster.local:7381",
            "KV.example.com:7381",
            "kv.example.com.",
        ] {
            assert!(is_own_name(own, &config), "{own}");
        }
        for foreign in ["example.com", "evil.example.com:7381", "10.0.0.1.example.com", "local.dev"]
        {
            assert!(!is_own_name(foreign, &config), "{foreign}");
        }
    }
}
