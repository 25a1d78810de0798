//! Applies the values of swept parameters (`--param`) to the benchmark options.
//!
//! A parameter may affect several things: `connections` sets the client's connection count and also
//! any `{connections}` placeholder in a command. A parameter that has no effect is rejected.

use std::collections::BTreeSet;

use crate::options::{CallStyle, EngineSetting, MeasureOptions, TargetName};

const CLIENT_PARAMS: [&str; 8] =
    ["pipeline", "connections", "routing", "threads", "value-size", "keys", "rate", "batch"];

/// Checks that the parameter `name` has an effect on `target`.
pub(super) fn check(
    name: &str,
    target: &TargetName,
    measure: &MeasureOptions,
    placeholders: &BTreeSet<String>,
) -> Result<(), String> {
    let is_remote = matches!(target, TargetName::Remote(_));
    let is_in_core = *target == TargetName::InCore;
    let can_pipeline = is_remote || (!is_in_core && measure.engine.calls != CallStyle::Blocking);
    let is_persistent =
        measure.engine.settings.iter().any(|it| it.name == "storage" && it.value != "memory");
    let requirement = match name {
        _ if placeholders.contains(name) => return Ok(()),
        "pipeline" if !can_pipeline => "needs --calls async or batch, or a server",
        "connections" | "routing" if !is_remote => "needs a server",
        "threads" if is_in_core => "needs a server, or the embedded target",
        "rate" if is_in_core => "needs an open loop, which in-core does not support",
        "batch" if !is_in_core => "needs the in-core target",
        "cores" | "durability" if is_remote => {
            return Err(format!("--param {name} needs the placeholder {{{name}}} in a command"));
        }
        "cores" if measure.engine.cpus.is_some() => "cannot be used with --cpus",
        "durability" if !is_persistent => "needs a persistent --engine storage=",
        "consistency" if !is_remote => "needs a RESP server",
        "cores" | "durability" | "consistency" => return Ok(()),
        name if CLIENT_PARAMS.contains(&name) || (!is_remote && is_engine_option(name)) => {
            return Ok(());
        }
        _ => {
            let known = CLIENT_PARAMS.join(", ");
            return Err(format!(
                "unknown parameter {name}: expected {known}, cores, durability, consistency, a \
                 placeholder of a command, or an option of an in-process engine"
            ));
        }
    };
    Err(format!("--param {name} has no effect on {target}: it {requirement}"))
}

fn is_engine_option(name: &str) -> bool {
    gridkv::config::OPTIONS.iter().any(|it| it.name == name)
}

/// Applies a parameter value to the load options, if the parameter affects them.
pub(crate) fn apply(name: &str, value: &str, measure: &mut MeasureOptions) -> Result<(), String> {
    // `cores` is an engine option too, but the benchmark sets it through its own `--cores`.
    if is_engine_option(name) && name != "cores" {
        measure.engine.settings.retain(|it| it.name != name);
        measure.engine.settings.push(EngineSetting::new(name, value));
    }
    if !CLIENT_PARAMS.contains(&name) && name != "cores" {
        return Ok(());
    }
    // Parse the value as a command-line option, so that the same validation applies.
    let parsed = MeasureOptions::from_arguments(&[format!("--{name}={value}")]);
    let parsed = parsed.map_err(|reason| format!("--param {name}: {reason}"))?;
    match name {
        "pipeline" => measure.pipeline = parsed.pipeline,
        "connections" => measure.connections = parsed.connections,
        "routing" => measure.routing = parsed.routing,
        "threads" => measure.threads = parsed.threads,
        "value-size" => measure.workload.value_size = parsed.workload.value_size,
        "keys" => measure.workload.keys = parsed.workload.keys,
        "rate" => measure.rate = parsed.rate,
        "batch" => measure.engine.batch = parsed.engine.batch,
        "cores" => measure.engine.cores = parsed.engine.cores,
        _ => unreachable!("every client parameter is handled above"),
    }
    Ok(())
}

/// Returns `target` with its consistency level set to `level`.
pub(crate) fn with_consistency(target: TargetName, level: &str) -> TargetName {
    let TargetName::Remote(text) = target else { return target };
    let (address, query) = text.split_once('?').unwrap_or((&text, ""));
    let others = query.split('&').filter(|it| !it.is_empty() && !it.starts_with("consistency="));
    let mut query: Vec<String> = others.map(str::to_owned).collect();
    query.push(format!("consistency={level}"));
    TargetName::Remote(format!("{address}?{}", query.join("&")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::parse_measure;

    fn resp(text: &str) -> TargetName {
        TargetName::Remote(format!("resp://{text}"))
    }

    #[test]
    fn parameter_changes_the_option_of_its_name() {
        let mut measure = parse_measure("resp://h:1", "--connections 3 --engine durability=none");
        for (name, value) in [
            ("pipeline", "7"),
            ("threads", "2"),
            ("value-size", "16-32"),
            ("keys", "500"),
            ("rate", "1e3"),
            ("batch", "9"),
            ("cores", "4"),
            ("durability", "commit"),
            ("io-threads", "5"),
        ] {
            apply(name, value, &mut measure).unwrap();
        }
        let engine = &measure.engine;
        assert_eq!((measure.pipeline, measure.threads, measure.connections), (7, 2, 3));
        assert_eq!((measure.workload.keys, measure.rate), (500, Some(1000.0)));
        assert_eq!(measure.workload.value_size, Some(crate::workload::Sizes::Uniform(16, 32)));
        assert_eq!((engine.batch, engine.cores), (9, 4));
        assert_eq!(engine.settings.len(), 1);
        assert_eq!(engine.settings[0].value, "commit");
        let error = apply("pipeline", "0", &mut measure).unwrap_err();
        assert!(error.starts_with("--param pipeline: invalid value '0'"), "{error}");
        assert!(error.ends_with("expected a positive integer"), "{error}");
    }

    #[test]
    fn parameter_without_effect_is_refused() {
        let none = BTreeSet::new();
        let check_with = |name: &str, target: &TargetName, line: &str| {
            check(name, target, &parse_measure("in-core", line), &none)
        };
        let (server, in_core, embedded) = (resp("h:1"), TargetName::InCore, TargetName::Embedded);
        for (name, target, line) in [
            ("pipeline", &in_core, ""),
            ("pipeline", &embedded, ""),
            ("connections", &embedded, ""),
            ("threads", &in_core, ""),
            ("rate", &in_core, ""),
            ("batch", &server, ""),
            ("cores", &server, ""),
            ("cores", &in_core, "--cpus 0"),
            ("durability", &server, ""),
            ("durability", &embedded, ""),
            ("consistency", &embedded, ""),
            ("io-threads", &server, ""),
        ] {
            assert!(check_with(name, target, line).is_err(), "{name} {target}");
        }
        for (name, target, line) in [
            ("pipeline", &server, ""),
            ("pipeline", &embedded, "--calls async"),
            ("threads", &embedded, ""),
            ("keys", &in_core, ""),
            ("cores", &in_core, ""),
            ("idle", &embedded, ""),
            ("durability", &embedded, "--engine storage=file"),
            ("consistency", &server, ""),
        ] {
            assert_eq!(check_with(name, target, line), Ok(()), "{name} {target}");
        }
        let placeholders = ["cores".to_owned(), "io-threads".to_owned()].into();
        for name in ["cores", "io-threads"] {
            let measure = parse_measure("resp://h:1", "");
            assert_eq!(check(name, &server, &measure, &placeholders), Ok(()));
        }
        let error = check_with("cores", &server, "").unwrap_err();
        assert_eq!(error, "--param cores needs the placeholder {cores} in a command");
    }

    #[test]
    fn consistency_goes_into_the_query() {
        assert_eq!(with_consistency(resp("h:1"), "one"), resp("h:1?consistency=one"));
        let target = with_consistency(resp("h:1?consistency=all&wait=1"), "one");
        assert_eq!(target, resp("h:1?wait=1&consistency=one"));
        assert_eq!(with_consistency(TargetName::InCore, "one"), TargetName::InCore);
    }
}
