//! Parsing of target names, and masking of passwords for display.

use std::fmt;
use std::str::FromStr;

/// The system under test, as named on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetName {
    /// Servers given by a URL: `resp://`, `resps://`, `unix://` or `memcached://`.
    Remote(String),
    /// An in-process engine, with the load generated on its own cores.
    InCore,
    /// An in-process engine, called from other threads.
    Embedded,
}

impl TargetName {
    /// Returns true for a RESP server without TLS.
    pub fn is_plain_resp(&self) -> bool {
        let schemes = ["resp://", "unix://"];
        matches!(self, Self::Remote(url) if schemes.iter().any(|it| url.starts_with(it)))
    }
}

const SCHEMES: [&str; 4] = ["resp://", "resps://", "unix://", "memcached://"];
/// A `?` in a password would be taken for the start of the URL's query.
const AMBIGUOUS_PASSWORD: &str =
    "a password that contains `?` must be given in GRIDKV_BENCH_PASSWORD";

impl FromStr for TargetName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.split_once('?').is_some_and(|(_, query)| query.contains('@')) {
            return Err(AMBIGUOUS_PASSWORD.to_owned());
        }
        if let Some(url) = from_redis_address(text) {
            return Ok(Self::Remote(url?));
        }
        let rest = SCHEMES.iter().find_map(|scheme| text.strip_prefix(scheme));
        match rest {
            Some(_) if text.starts_with("unix://") => Ok(Self::Remote(text.to_owned())),
            Some(rest) if rest.contains(':') => path_to_option(text).map(Self::Remote),
            None if text == "in-core" => Ok(Self::InCore),
            None if text == "embedded" => Ok(Self::Embedded),
            _ => Err("expected resp://HOST:PORT or redis://HOST, resps:// or rediss:// with TLS, \
                      HOST:PORT, unix://PATH, memcached://HOST:PORT, in-core or embedded"
                .to_owned()),
        }
    }
}

/// Converts the address forms of Redis clients to a `resp://` or `resps://` URL: `HOST:PORT`, and
/// `redis://USER:PASSWORD@HOST/0` with an optional port. Returns `None` for other forms.
fn from_redis_address(text: &str) -> Option<Result<String, String>> {
    let has_port = |host: &str| host.rsplit_once(':').is_some_and(|it| it.1.parse::<u16>().is_ok());
    let (scheme, rest) = match text.split_once("://") {
        Some(("redis" | "valkey", rest)) => ("resp", rest),
        Some(("rediss" | "valkeys", rest)) => ("resps", rest),
        None if !text.contains('@') && has_port(text.split('?').next()?) => ("resp", text),
        _ => return None,
    };
    let (rest, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
    let (user, rest) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
    let (servers, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let with_port = |it: &str| if has_port(it) { it.to_owned() } else { format!("{it}:6379") };
    let servers: Vec<String> = servers.split(',').map(with_port).collect();
    let user = percent_encoding::percent_decode_str(user).decode_utf8_lossy();
    if user.contains('?') {
        return Some(Err(AMBIGUOUS_PASSWORD.to_owned()));
    }
    Some(path_to_option(&format!("{scheme}://{user}{}{path}{query}", servers.join(","))))
}

/// Replaces the path of a URL, which is a database number, with the option `db`.
fn path_to_option(url: &str) -> Result<String, String> {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let servers_start = address.rfind('@').or_else(|| Some(address.find("://")? + "://".len()));
    let servers_start = servers_start.unwrap_or(0);
    let Some(len) = address[servers_start..].find('/') else { return Ok(url.to_owned()) };
    let (address, path) = address.split_at(servers_start + len);
    let database = if path == "/" { Ok(0) } else { path[1..].parse::<u16>() };
    let database = database.map_err(|_| "the path must be a database number, as in HOST:PORT/1")?;
    Ok(match (database, query) {
        (0, "") => address.to_owned(),
        (0, _) => format!("{address}?{query}"),
        (_, "") => format!("{address}?db={database}"),
        _ => format!("{address}?db={database}&{query}"),
    })
}

impl fmt::Display for TargetName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Remote(url) => f.write_str(&mask_url_passwords(url)),
            Self::InCore => f.write_str("in-core"),
            Self::Embedded => f.write_str("embedded"),
        }
    }
}

/// Replaces the passwords of URLs in `text` with `***`.
pub fn mask_url_passwords(text: &str) -> String {
    let mut masked = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        masked.push_str(before);
        masked.push_str("://");
        // A password may contain any character, so err on the side of masking too much.
        let end = after.find("://");
        let (servers, tail) = after.split_at(end.unwrap_or(after.len()));
        match servers.rsplit_once('@') {
            Some((user, servers)) => {
                let name = user.split_once(':').map_or("", |(name, _password)| name);
                masked.push_str(&format!("{name}:***@{servers}"));
            }
            None => masked.push_str(servers),
        }
        rest = tail;
    }
    masked.push_str(rest);
    masked
}

/// Replaces the passwords in a command line with `***`: in URLs, in the values of options and
/// variables with password-like names, and in nested command lines.
pub fn mask_argument_passwords(argv: &[String]) -> Vec<String> {
    argv.iter().enumerate().map(|(index, word)| mask_argument(word, &argv[..index])).collect()
}

fn mask_argument(word: &str, preceding: &[String]) -> String {
    let follows_secret_option =
        preceding.last().is_some_and(|it| it.starts_with('-') && is_secret_name(it));
    // A Redis ACL rule gives a password as `>secret`.
    let is_acl_password = word.starts_with('>') && preceding.iter().any(|it| it == "--user");
    if follows_secret_option || is_acl_password {
        return "***".to_owned();
    }
    // After a space or a slash, `=` belongs to a nested command line or a URL.
    let assignment = word.split_once('=').filter(|(name, _)| !name.contains([' ', '/']));
    let (name, value) = assignment.unwrap_or(("", word));
    let prefix = &word[..word.len() - value.len()];
    if is_secret_name(name) {
        return format!("{prefix}***");
    }
    // The value may be a command line. A single bare word ends the recursion.
    let nested = shlex::split(value).filter(|words| *words != [word]).unwrap_or_default();
    let masked = mask_argument_passwords(&nested);
    if masked == nested {
        return mask_url_passwords(word);
    }
    mask_url_passwords(&format!("{prefix}{}", shell_join(&masked)))
}

fn is_secret_name(name: &str) -> bool {
    const SUFFIXES: [&str; 5] = ["pass", "password", "auth", "secret", "token"];
    let name = name.to_lowercase();
    // `-a` is the password option of `redis-cli`.
    name == "-a" || SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Joins arguments into a shell command line, quoting them where necessary.
pub fn shell_join(argv: &[String]) -> String {
    let is_plain = |it: char| it.is_ascii_alphanumeric() || "-_=:,./@+{}".contains(it);
    let quoted = |word: &String| match word.as_str() {
        "***" => word.clone(),
        _ if !word.is_empty() && word.chars().all(is_plain) => word.clone(),
        _ => shlex::try_quote(word).map_or_else(|_| word.clone(), String::from),
    };
    argv.iter().map(quoted).collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_of_other_clients_are_understood() {
        for (text, expected) in [
            ("redis://host", "resp://host:6379"),
            ("rediss://me:a%2Fb@host:1/0?ca=x", "resps://me:a/b@host:1?ca=x"),
            ("valkey://[::1],b:2/", "resp://[::1]:6379,b:2"),
            ("10.0.0.1:7000", "resp://10.0.0.1:7000"),
            ("redis://host/1", "resp://host:6379?db=1"),
            ("resp://me:a/b@host:1/12?ca=/x", "resp://me:a/b@host:1?db=12&ca=/x"),
            ("unix:///run/1?db=2", "unix:///run/1?db=2"),
        ] {
            assert_eq!(text.parse(), Ok(TargetName::Remote(expected.to_owned())));
        }
        for text in ["redis://host/x", "host", "redis://:a%3Fb@host"] {
            assert!(text.parse::<TargetName>().is_err(), "{text}");
        }
    }

    #[test]
    fn passwords_in_commands_are_not_shown() {
        for line in [
            "run --cmd 'valkey-server --port {port} --requirepass s3cret'",
            "run '--cmd=env GRIDKV_PASSWORD=s3cret gridkv'",
            "run --cmd \"sh -c 'redis-server --masterauth s3cret'\"",
            "cluster --node '--password=s3cret' --engine cluster_secret=s3cret",
            "redis-server --user me on '>s3cret'",
            "capacity resp://me:s3cret@host:1 --like=redis://:s3cret@other",
        ] {
            let masked = shell_join(&mask_argument_passwords(&shlex::split(line).unwrap()));
            assert!(!masked.contains("s3cret") && masked.contains("***"), "{masked}");
        }
        let line = "run --cmd 'gridkv --listen 127.0.0.1:{port}' --mix get=1 --password-file x";
        assert_eq!(shell_join(&mask_argument_passwords(&shlex::split(line).unwrap())), line);
    }

    #[test]
    fn passwords_are_not_shown() {
        for (text, masked) in [
            ("resp://a:1", "resp://a:1"),
            ("run resp://me:se@cret@a:1,b:2?x=1 -c 5", "run resp://me:***@a:1,b:2?x=1 -c 5"),
            ("resp://secret@a:1 resps://:b@c:1", "resp://:***@a:1 resps://:***@c:1"),
            ("resp://me:p'a ?ss@a:1", "resp://me:***@a:1"),
            ("in-core", "in-core"),
        ] {
            assert_eq!(mask_url_passwords(text), masked);
        }
    }
}
