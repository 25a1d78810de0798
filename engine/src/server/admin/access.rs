//! Access control for the admin port.
//!
//! | request | allowed |
//! |---|---|
//! | `/healthz`, `/readyz` | always, because supervisors have no password |
//! | others, if clients need a password | with the password of a user who has the permission |
//! | others, if a certificate names the user | if that user has the permission, or with such a password |
//! | others, if clients need no password | from the local machine, subject to protected mode |
//!
//! # Browsers
//!
//! Any web page can make a browser send requests to any address, including ports on localhost. The
//! browser names the page's site in `Origin` and `Sec-Fetch-Site`, so cross-site requests are
//! rejected. A site can also point its own name at this node (DNS rebinding), in which case `Host`
//! carries that name. If the node has no password, `Host` must therefore be a name that an attacker
//! cannot own: an IP address, a name without a dot (a Kubernetes or Compose service), a name under
//! a private-use domain, or a name from the node's configuration.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_lite::future::block_on;
use gridkv_core::commands::table::resolve;

use super::routes::Response;
use super::{HttpRequest, Method};
use crate::api::handle::Handle;
use crate::config::{ClientCertificates, Config};
use crate::runtime::state::CoreState;
use crate::server::driver::ServerCore;

/// Domains that cannot be registered publicly, and the Kubernetes service domain.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".internal", ".home.arpa", ".svc"];

pub(super) struct Rejection {
    pub(super) response: Response,
    /// True if the password was wrong, in which case the response must be delayed.
    pub(super) is_wrong_password: bool,
}

impl Rejection {
    fn forbidden(text: &str) -> Self {
        Self { response: Response::line(403, text), is_wrong_password: false }
    }
}

/// Authorizes a request. If the port requires authentication, GET needs a user with permission for
/// `INFO`, and POST needs one with permission for `SHUTDOWN`.
pub(super) fn authorize(
    request: &HttpRequest,
    handle: &Handle,
    client: SocketAddr,
) -> Result<(), Rejection> {
    if request.is_probe() {
        return Ok(());
    }
    let (node, host) = (handle.node(), request.host.as_deref());
    let is_cross_origin = |origin: &str| origin.split_once("://").map(|(_, site)| site) != host;
    // Any site may link to the status page, so this header is checked only for POST requests.
    let is_cross_site_post = request.method == Method::Post
        && request.fetch_site.as_deref().is_some_and(|it| !matches!(it, "same-origin" | "none"));
    if request.origin.as_deref().is_some_and(is_cross_origin) || is_cross_site_post {
        return Err(Rejection::forbidden("cross-site requests are not allowed"));
    }
    if node.server().users.allows_anonymous() {
        if !client.ip().to_canonical().is_loopback() && is_protected(handle) {
            let text = "this node has no password, so it accepts only local requests, except for \
                        /healthz and /readyz; set a password (--password, GRIDKV_PASSWORD) or use \
                        --protected-mode no";
            return Err(Rejection::forbidden(text));
        }
        if host.is_some_and(|host| !is_safe_host(host, &node.config)) {
            let text = "this node has no password, so it rejects public host names; use its IP \
                        address, set a password, or configure the name with --announce";
            return Err(Rejection::forbidden(text));
        }
    }
    if requires_authentication(request, handle) { check_user(request, handle) } else { Ok(()) }
}

fn requires_authentication(request: &HttpRequest, handle: &Handle) -> bool {
    let (node, has_certificate) = (handle.node(), request.certificate_names.is_some());
    let by_default = || has_certificate || !node.server().users.allows_anonymous();
    node.config.admin_auth.unwrap_or_else(by_default)
}

/// Returns the user of a request that passed [`authorize`], for logging. Returns `None` if the port
/// does not require authentication.
pub(super) fn user_name(request: &HttpRequest, handle: &Handle) -> Option<String> {
    let name = match (&request.credentials, &request.certificate_names) {
        (Some((name, _)), _) => name.clone(),
        (None, names) => handle.node().server().users.of_certificate(names.as_ref()?).0.into(),
    };
    requires_authentication(request, handle).then(|| name.escape_ascii().to_string())
}

/// Returns true if protected mode applies: without a password, only local clients are served.
fn is_protected(handle: &Handle) -> bool {
    let config = &handle.node().config;
    let requires_certificates =
        config.admin_tls && config.tls.client_certificates == ClientCertificates::Required;
    // The setting can change at run time. If the core has stopped, assume that it is enabled.
    !requires_certificates
        && block_on(handle.caller().on_core(0, |state: &mut CoreState| state.settings.is_protected))
            .unwrap_or(true)
}

/// Returns true if a `Host` header names this node and cannot belong to a public web site.
fn is_safe_host(host: &str, config: &Config) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    let unbracketed = name.trim_start_matches('[').trim_end_matches(']');
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    let announced = [&config.announce, &config.announce_tls, &config.cluster.announce];
    unbracketed.parse::<IpAddr>().is_ok()
        || !name.contains('.')
        || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        || announced.into_iter().flatten().any(|it| it.host.eq_ignore_ascii_case(&name))
}

/// Authenticates the request's credentials and checks the user's permission for its method.
fn check_user(request: &HttpRequest, handle: &Handle) -> Result<(), Rejection> {
    // Like a client's request, a change of the cluster waits for the lease on the users.
    let awaits_users = |core: &mut ServerCore| core.state.context.awaits_users;
    while request.method == Method::Post
        && block_on(handle.caller().on_core(0, awaits_users)) == Ok(true)
    {
        std::thread::sleep(Duration::from_millis(20));
    }
    let users = &handle.node().server().users;
    let (own_name, own_user) =
        request.certificate_names.as_ref().map(|names| users.of_certificate(names)).unzip();
    let user = match &request.credentials {
        Some((name, password)) => users.authenticate(name, password, own_name.as_deref()),
        // The default user may not require a password.
        None => own_user.unwrap_or_else(|| users.authenticate(b"default", b"", None)),
    };
    let Some(user) = user else {
        let text = "authentication required; with the gridkv command, set the password in \
                    GRIDKV_PASSWORD and the user with --admin USER@ADDR";
        let is_wrong_password = request.credentials.is_some();
        return Err(Rejection { response: Response::line(401, text), is_wrong_password });
    };
    let name = if request.method == Method::Get { "INFO" } else { "SHUTDOWN" };
    let command = resolve(name.as_bytes(), || None).expect("the command is in the table");
    user.check(command, &[name.as_bytes()]).map_err(|_| {
        Rejection::forbidden(&format!("this request requires a user with permission to run {name}"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `Host` must not be a name that an attacker can own.
    #[test]
    fn foreign_host_name_is_refused() {
        let mut config = Config::default();
        config.set("announce", "kv.example.com:7379").unwrap();
        for safe in [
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
            assert!(is_safe_host(safe, &config), "{safe}");
        }
        for foreign in ["example.com", "evil.example.com:7381", "10.0.0.1.example.com", "local.dev"]
        {
            assert!(!is_safe_host(foreign, &config), "{foreign}");
        }
    }
}
