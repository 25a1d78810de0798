//! Redacts passwords, scripts, values and message payloads from requests for logging.

use gridkv_cluster::model::token::database::name_of;
use gridkv_core::commands::databases::{innermost, is_anchor};
use gridkv_core::commands::table::{lookup, resolve};
use gridkv_core::exec::{Command, Flag, Run};

/// The placeholder for a redacted argument.
pub(crate) const REDACTED: &[u8] = b"(redacted)";

/// Returns the arguments of a request with passwords, scripts, values and message payloads
/// redacted.
pub(crate) fn redacted_arguments<'w>(arguments: &[&'w [u8]]) -> Vec<&'w [u8]> {
    let command = arguments.first().and_then(|name| resolve(name, || arguments.get(1).copied()));
    let Some(command) = command else { return arguments[..arguments.len().min(1)].to_vec() };
    let has_payload =
        matches!(command.run, Run::Publish(_)) || command.is_script() || command.has(Flag::Payload);
    let is_secret = has_payload || command.has(Flag::Secret);
    if !is_secret && (command.has(Flag::ReadOnly) || command.keys.first == 0) {
        return arguments.to_vec();
    }
    let mut indexes = command.name_and_key_positions(arguments);
    let (_, channels) = command.channels(arguments);
    indexes.extend(1..=channels.len());
    let mut redacted = vec![REDACTED; arguments.len()];
    indexes.into_iter().for_each(|index| redacted[index] = arguments[index]);
    redacted
}

/// Returns the arguments of a request, of which only those that may contain passwords are redacted.
pub(crate) fn without_secrets<'w>(arguments: &[&'w [u8]]) -> Vec<&'w [u8]> {
    match lookup(arguments).and_then(|command| innermost(command, arguments)) {
        Some((_, inner)) if !inner.has(Flag::Secret) => arguments.to_vec(),
        // The protocol version.
        Some((0, inner)) if inner.name == "hello" && arguments.len() > 1 => {
            [&arguments[..2], &redacted_arguments(arguments)[2..]].concat()
        }
        _ => redacted_arguments(arguments),
    }
}

/// Returns the words that identify a qualified request: its command, the name of its script with the
/// number of keys, and the names of its keys. `digest` stands for a script that is given as source.
pub(crate) fn identifying_words<'w>(
    outer: &Command,
    arguments: &'w [&'w [u8]],
    digest: Option<&'w [u8]>,
) -> impl Iterator<Item = &'w [u8]> + use<'w> {
    let (start, command) = innermost(outer, arguments).unwrap_or((0, outer));
    let (wrapper, request) = (&arguments[..start.min(2)], &arguments[start..]);
    let name = request.iter().take(1 + usize::from(command.name.contains('|')));
    let script = match request {
        [_, name, count, keys @ ..] if command.is_script() => {
            let has_anchor = keys.first().is_some_and(|key| is_anchor(key));
            Some([digest.unwrap_or(name), if has_anchor { b"0" } else { count }])
        }
        _ => None,
    };
    let keys = command.key_positions(request).map(move |at| request[at]);
    let names = keys.filter(|key| !is_anchor(key)).map(name_of);
    wrapper.iter().chain(name).copied().chain(script.into_iter().flatten()).chain(names)
}

/// Returns only the command name and the keys of a logged request.
pub(crate) fn name_and_keys<'w>(arguments: &[&'w [u8]]) -> Vec<&'w [u8]> {
    let command = arguments.first().and_then(|name| resolve(name, || arguments.get(1).copied()));
    let indexes =
        command.map_or_else(|| vec![0], |command| command.name_and_key_positions(arguments));
    indexes.into_iter().filter_map(|index| arguments.get(index).copied()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use gridkv_core::exec::text;

    #[test]
    fn redacted_arguments_contain_no_secrets() {
        for (request, expected, short) in [
            ("GET k", "GET k", "GET k"),
            ("GETRANGE k 0 9", "GETRANGE k 0 9", "GETRANGE k"),
            ("SET k s EX 9", "SET k (redacted) (redacted) (redacted)", "SET k"),
            ("MSET a s b s", "MSET a (redacted) b (redacted)", "MSET a b"),
            ("EVAL s 1 k s", "EVAL (redacted) 1 k (redacted)", "EVAL 1 k"),
            ("EVAL_RO s 1 k s", "EVAL_RO (redacted) 1 k (redacted)", "EVAL_RO 1 k"),
            ("EVALSHA_RO d 0 s", "EVALSHA_RO (redacted) 0 (redacted)", "EVALSHA_RO 0"),
            ("PUBLISH c s", "PUBLISH c (redacted)", "PUBLISH"),
            ("SPUBLISH c s", "SPUBLISH c (redacted)", "SPUBLISH"),
            ("PUBLISH", "PUBLISH", "PUBLISH"),
            ("SUBSCRIBE c d", "SUBSCRIBE c d", "SUBSCRIBE"),
            ("ECHO s", "ECHO (redacted)", "ECHO"),
            ("PING s", "PING (redacted)", "PING"),
            ("auth s", "auth (redacted)", "auth"),
            ("HELLO 3 AUTH u s", "HELLO (redacted) (redacted) (redacted) (redacted)", "HELLO"),
            ("ACL SETUSER u >s", "ACL SETUSER (redacted) (redacted)", "ACL SETUSER"),
            ("CONFIG SET requirepass s", "CONFIG SET (redacted) (redacted)", "CONFIG SET"),
            ("SCAN 0 COUNT 9", "SCAN 0 COUNT 9", "SCAN"),
            ("secret s", "secret", "secret"),
        ] {
            let arguments: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            let joined = |arguments: Vec<&[u8]>| text(&arguments.join(&b' '));
            assert_eq!(joined(redacted_arguments(&arguments)), expected);
            assert_eq!(joined(name_and_keys(&arguments)), short);
        }
    }
}
