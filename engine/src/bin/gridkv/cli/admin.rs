//! Connections to a running node, and requests to its admin port.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::time::Duration;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches};
use gridkv_net::http::{self, Response, StatusCode};

use super::connection::{NodeStream, open_stream, server_info};
use super::node_flag;
use super::tls::node_files;
use super::{flag, required};

struct Method {
    name: http::Method,
    timeout: Duration,
    /// Describes a status other than 200.
    failure: &'static str,
}

const GET: Method = Method {
    name: http::Method::GET,
    timeout: Duration::from_secs(10),
    failure: "returned an error",
};
/// A POST may start a long operation.
const POST: Method = Method {
    name: http::Method::POST,
    timeout: Duration::from_secs(3_600),
    failure: "refused the request",
};

/// Splits `[SCHEME://][USER@]ADDRESS` into the scheme, the user and the address.
fn split_address(text: &str) -> (&str, Option<&str>, &str) {
    let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
    rest.rsplit_once('@').map_or((scheme, None, rest), |(user, it)| (scheme, Some(user), it))
}

/// Connects to `[SCHEME://][USER@]HOST:PORT` or `[USER@]unix:PATH`. Returns the user and the
/// connection.
pub(super) fn connect(
    address: &str,
    timeout: Option<Duration>,
) -> Result<(&str, Box<dyn NodeStream>), String> {
    let (scheme, user, address) = split_address(address);
    let tls = node_files(match scheme {
        "" => None,
        "redis" | "valkey" | "http" => Some(false),
        "tls" | "rediss" | "valkeys" | "https" => Some(true),
        _ => return Err(format!("unknown scheme {scheme}://")),
    });
    Ok((user.unwrap_or("default"), open_stream(address, tls.as_ref(), timeout)?))
}

/// Returns the flags of a subcommand that uses the admin port.
pub(super) fn admin_flags() -> [Arg; 2] {
    let help = "the node's admin address, instead of --node; use https://ADDR for TLS";
    [node_flag(), flag("admin", "ADDR", help).default_value("127.0.0.1:7381")]
}

/// Returns the admin address of the node named on the command line.
pub(super) fn admin_address(matches: &ArgMatches) -> Result<String, String> {
    let is_given = |name| matches.value_source(name) == Some(ValueSource::CommandLine);
    if is_given("admin") || !is_given("node") {
        return Ok(required(matches, "admin").to_owned());
    }
    let node = required(matches, "node");
    let info = server_info(node)?;
    let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
    let bound = field("admin_address:").and_then(|it| it.parse::<SocketAddr>().ok());
    let (_, user, node_address) = split_address(node);
    let bound =
        bound.ok_or_else(|| format!("{node_address} has no admin port: start it with --admin"))?;
    let scheme = if field("admin_tls:") == Some("1") { "https://" } else { "http://" };
    let user = user.map_or_else(String::new, |user| format!("{user}@"));
    Ok(format!("{scheme}{user}{}", reachable_address(bound, node_address)?))
}

/// Returns the address at which this machine can reach a port that is `bound` on the host of
/// `node_address`.
fn reachable_address(bound: SocketAddr, node_address: &str) -> Result<String, String> {
    let host = match node_address.rsplit_once(':') {
        Some((host, _)) if !node_address.starts_with("unix:") => host,
        _ => return Ok(bound.to_string()),
    };
    let ips: Vec<IpAddr> =
        node_address.to_socket_addrs().into_iter().flatten().map(|it| it.ip()).collect();
    if bound.ip().is_unspecified() || ips.contains(&bound.ip()) {
        // Keep the host name, which the certificate is checked against.
        return Ok(format!("{host}:{}", bound.port()));
    }
    let is_local = ips.iter().any(|ip| TcpListener::bind((*ip, 0)).is_ok());
    if bound.ip().is_loopback() && !is_local {
        return Err(format!(
            "the admin port of {node_address} listens only on {bound}; run this command on that \
             machine"
        ));
    }
    Ok(bound.to_string())
}

/// Sends a GET request to the node's admin port and returns the response body.
pub(super) fn get(address: &str, target: &str) -> Result<String, String> {
    send_request(address, GET, target)
}

/// Sends a POST request to the node's admin port and returns the response body.
pub(super) fn post(address: &str, target: &str) -> Result<String, String> {
    send_request(address, POST, target)
}

/// Returns true if the node's host refuses connections to the admin port, as it does after an exit.
pub(super) fn is_closed(address: &str) -> bool {
    let (_, _, address) = split_address(address);
    TcpStream::connect(address).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
}

fn send_request(address: &str, method: Method, target: &str) -> Result<String, String> {
    let Method { name: method, timeout, failure } = method;
    let (user, stream) = connect(address, Some(timeout))?;
    // The rest may contain a password.
    let (_, _, address) = split_address(address);
    let password = std::env::var("GRIDKV_PASSWORD").ok();
    let credentials = password.as_deref().map(|password| (user, password));
    let request = http::request(method, &format!("http://127.0.0.1{target}"), credentials)
        .map_err(|error| format!("cannot request {target}: {error}"))?;
    let Response { status, body } = http::send_over(stream, request)
        .map_err(|error| format!("{address} did not respond: {error}"))?;
    match body.trim_end() {
        _ if status == StatusCode::OK => Ok(body),
        "" => Err(format!("{address} {failure}: {status}")),
        reason => Err(format!("{address} {failure}: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_address_resolves_to_the_named_host() {
        for (bound, node_address, expected) in [
            ("0.0.0.0:2", "192.0.2.77:1", Some("192.0.2.77:2")),
            ("198.51.100.1:2", "192.0.2.77:1", Some("198.51.100.1:2")),
            ("127.0.0.2:2", "127.0.0.1:1", Some("127.0.0.2:2")),
            ("127.0.0.1:2", "unix:/run/socket", Some("127.0.0.1:2")),
            ("127.0.0.1:2", "192.0.2.77:1", None),
        ] {
            let address = reachable_address(bound.parse().unwrap(), node_address);
            assert_eq!(address.ok().as_deref(), expected);
        }
    }
}
