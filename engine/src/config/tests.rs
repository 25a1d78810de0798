use std::assert_matches;

use super::*;

#[test]
fn options_round_trip_as_text() {
    let config = Config::default();
    let mut copy = Config::default();
    for option in OPTIONS {
        let text = config.text(option.name).unwrap();
        copy.set(option.name, &text).unwrap();
    }
    assert_eq!(copy, config);
}

#[test]
fn printed_configuration_round_trips() {
    let mut config = Config::default();
    config.set("cpus", "0,2-3").unwrap();
    config.set("max_memory", "4100MiB").unwrap();
    config.set("output_limit", "123456789").unwrap();
    config.set("idle", "spin:50us").unwrap();
    config.set("durability", "interval:100ms").unwrap();
    config.set("segment", "1MiB").unwrap();
    config.set("sync", "dsync").unwrap();
    let mut copy = Config::default();
    copy.set_from_toml(&config.to_string(), "printed").unwrap();
    assert_eq!(copy, config);
}

#[test]
fn unknown_option_is_rejected_in_every_source() {
    let mut config = Config::default();
    let error = config.set_from_toml("lisen = \"x\"", "file.toml").unwrap_err();
    assert!(error.to_string().starts_with("unknown option `lisen` in file.toml"), "{error}");
    // The first variable belongs to the benchmark, and is ignored.
    let variables = ["GRIDKV_BENCH_TOKEN", "GRIDKV_LISEN"].map(|it| (it.into(), "x".into()));
    let error = config.set_from_environment(variables.into_iter()).unwrap_err();
    assert!(error.to_string().contains("`lisen` in GRIDKV_LISEN"), "{error}");
}

#[test]
fn invalid_values_are_rejected_without_effect() {
    let assert_rejected = |name: &str, texts: &[&str]| {
        for &text in texts {
            let mut config = Config::default();
            let error = config.set_from(name, text, "test").unwrap_err();
            assert_matches!(error, ConfigError::Invalid { .. }, "{name} = {text}: {error}");
            assert_eq!(config, Config::default());
        }
    };
    assert_rejected("listen", &["nowhere", "unix:", "127.0.0.1:1,off", ""]);
    assert_rejected("socket_mode", &["778", "1777", "rw"]);
    assert_rejected("core_ports", &["65536", "on"]);
    assert_rejected("core_ports_max", &["0"]);
    assert_rejected("cores", &["0", "-1"]);
    assert_rejected("cpus", &["3-1", "1,1"]);
    assert_rejected("max_memory", &["12XB"]);
    assert_rejected("eviction", &["oldest"]);
    assert_rejected("data", &[""]);
    assert_rejected("password", &[" ", "\n"]);
    assert_rejected("cluster_secret", &[" "]);
    assert_rejected("durability", &["interval", "interval:0s", "always"]);
    assert_rejected("cache", &["1KiB"]);
    assert_rejected("segment", &["3MiB", "512KiB", "128MiB", "256MiB"]);
    assert_rejected("sync", &["fsync"]);
    assert_rejected("idle", &["spin", "spin:fast", "batch"]);
    assert_rejected("client_timeout", &["soon"]);
    assert_rejected("debug_commands", &["yes"]);
    assert_rejected("announce", &["0.0.0.0:7379", "[::]:7379", ":7379"]);
    assert_rejected("announce", &["node-1", "node-1:0", "off"]);
    assert_rejected("cluster_announce", &["0.0.0.0:7380", ""]);
    assert_rejected("cluster", &["10.0.0.1:0"]);
    assert_rejected("join", &["0.0.0.0:7380", "10.0.0.1:7380,node 2:7380"]);
}

#[test]
fn numbers_and_booleans_need_no_quotes_in_file() {
    let mut config = Config::default();
    config.set_from_toml("cores = 3\ndebug_commands = true\nmax_clients = 7", "f").unwrap();
    assert_eq!(config.cores, Cores::Count(3));
    assert!(config.debug_commands);
    assert_eq!(config.max_clients, 7);
}
