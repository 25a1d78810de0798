//! Hints for operators who pass Redis or Valkey flags, or a `redis.conf`.

/// Redis options and their GridKV equivalents.
const EQUIVALENTS: [(&str, &str); 32] = [
    ("aclfile", "--acl-file FILE"),
    ("appendfsync", "--durability commit|interval:1s|none"),
    ("appendonly", "--storage file|memory"),
    ("bind", "--listen HOST:PORT"),
    ("busy-reply-threshold", "--script-kill-threshold TIME"),
    ("cluster-announce-ip", "--announce HOST:PORT"),
    ("cluster-enabled", "--cluster HOST:PORT"),
    ("dbfilename", "gridkv import FILE"),
    ("dir", "--data DIR"),
    ("io-threads", "--cores N"),
    ("latency-monitor-threshold", "--latency-threshold TIME"),
    ("loglevel", "--log FILTER"),
    ("lua-time-limit", "--script-kill-threshold TIME"),
    ("maxclients", "--max-clients N"),
    ("maxmemory", "--max-memory SIZE"),
    ("maxmemory-policy", "--eviction POLICY"),
    ("min-replicas-to-write", "--min-replicas N"),
    ("notify-keyspace-events", "--keyspace-events FLAGS"),
    ("port", "--listen HOST:PORT"),
    ("proto-max-bulk-len", "--max-value SIZE"),
    ("replicaof", "--join HOST:PORT"),
    ("requirepass", "--password TEXT"),
    ("save", "--snapshot-every TIME"),
    ("slowlog-log-slower-than", "--slowlog-threshold TIME"),
    ("stream-node-max-entries", "--stream-node-entries N"),
    ("timeout", "--client-timeout TIME"),
    ("tls-ca-cert-file", "--tls-ca FILE"),
    ("tls-cert-file", "--tls-cert FILE"),
    ("tls-key-file", "--tls-key FILE"),
    ("tls-port", "--tls-listen HOST:PORT"),
    ("tracking-table-max-keys", "--max-tracked-reads N"),
    ("unixsocket", "--listen unix:PATH"),
];

/// Returns a hint for an unknown flag that is a Redis option.
pub(crate) fn hint_for_flag(flag: &str) -> Option<String> {
    let name = flag.strip_prefix("--")?;
    let (_, equivalent) = EQUIVALENTS.iter().find(|(redis_option, _)| *redis_option == name)?;
    Some(format!("{flag} is a Redis option; use {equivalent}"))
}

/// Returns a hint for a rejected file that looks like a Redis configuration. The hint omits values,
/// which may be passwords.
pub(crate) fn hint_for_file(text: &str) -> Option<String> {
    let sets_option = |line: &str, name: &str| {
        let mut fields = line.split_whitespace();
        fields.next().is_some_and(|it| it.eq_ignore_ascii_case(name))
            && fields.next().is_some_and(|it| !it.starts_with('='))
    };
    let hints: Vec<String> = EQUIVALENTS
        .iter()
        .filter(|(name, _)| text.lines().any(|line| sets_option(line, name)))
        .map(|(name, equivalent)| format!("for {name} use {equivalent}"))
        .collect();
    let problem = "a Redis configuration file, but TOML is expected, as printed by `gridkv config`";
    (!hints.is_empty()).then(|| format!("{problem}: {}", hints.join("; ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equivalents_are_options() {
        let names = EQUIVALENTS.iter().filter_map(|(_, equivalent)| equivalent.split(' ').next());
        for flag in names.filter_map(|name| name.strip_prefix("--")) {
            assert!(
                gridkv::config::OPTIONS.iter().any(|it| it.name.replace('_', "-") == flag),
                "{flag}"
            );
        }
    }
}
