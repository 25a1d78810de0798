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
    let variables = [("GRIDKV_LISEN".to_owned(), "x".to_owned())];
    let error = config.set_from_environment(variables.into_iter()).unwrap_err();
    assert!(error.to_string().contains("`lisen` in GRIDKV_LISEN"), "{error}");
}

#[test]
fn invalid_values_are_rejected_without_effect() {
    let bad = [
        ("listen", "nowhere"),
        ("listen", "unix:"),
        ("listen", "127.0.0.1:1,off"),
        ("listen", ""),
        ("socket_mode", "778"),
        ("socket_mode", "1777"),
        ("socket_mode", "rw"),
        ("cores", "0"),
        ("cores", "-1"),
        ("cpus", "3-1"),
        ("cpus", "1,1"),
        ("max_memory", "12XB"),
        ("eviction", "oldest"),
        ("data", ""),
        ("durability", "interval"),
        ("durability", "interval:0s"),
        ("durability", "always"),
        ("cache", "1KiB"),
        ("segment", "3MiB"),
        ("segment", "512KiB"),
        ("segment", "128MiB"),
        ("segment", "256MiB"),
        ("sync", "fsync"),
        ("idle", "spin"),
        ("idle", "spin:fast"),
        ("idle", "batch"),
        ("client_timeout", "soon"),
        ("debug_commands", "yes"),
        ("announce", "0.0.0.0:7379"),
        ("announce", "[::]:7379"),
        ("announce", ":7379"),
        ("announce", "node-1"),
        ("announce", "node-1:0"),
        ("announce", "off"),
        ("cluster_announce", "0.0.0.0:7380"),
        ("cluster_announce", ""),
        ("cluster", "10.0.0.1:0"),
        ("join", "0.0.0.0:7380"),
        ("join", "10.0.0.1:7380,node 2:7380"),
    ];
    for (name, text) in bad {
        let mut config = Config::default();
        let error = config.set_from(name, text, "test").unwrap_err();
        assert!(matches!(error, ConfigError::Invalid { .. }), "{name} = {text}: {error}");
        assert_eq!(config, Config::default());
    }
}

#[test]
fn numbers_and_booleans_need_no_quotes_in_file() {
    let mut config = Config::default();
    config.set_from_toml("cores = 3\ndebug_commands = true\nmax_clients = 7", "f").unwrap();
    assert_eq!(config.cores, Cores::Count(3));
    assert!(config.debug_commands);
    assert_eq!(config.max_clients, 7);
}
