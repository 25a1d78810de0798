//! Checks that `engine/docs/reference.md` lists all options, commands and metrics. The file is
//! generated from the server itself:
//!
//! ```sh
//! UPDATE_REFERENCE=1 cargo xtask test reference -- --include-ignored
//! ```

use std::fmt::Write;
use std::path::Path;

use gridkv::config::OPTIONS;
use gridkv_core::commands::unsupported;
use gridkv_core::resp::Value;
use gridkv_tests::cluster::{Cluster, Spec};

/// Appends a table row, escaping any `|` within cells.
fn row(text: &mut String, cells: &[&str]) {
    let cells: Vec<String> = cells.iter().map(|cell| cell.replace('|', "\\|")).collect();
    writeln!(text, "| {} |", cells.join(" | ")).expect("writing to a String cannot fail");
}

/// Appends a heading and a table header.
fn table(text: &mut String, heading: &str, columns: &[&str]) {
    writeln!(text, "\n{heading}\n").expect("writing to a String cannot fail");
    row(text, columns);
    writeln!(text, "|{}", "---|".repeat(columns.len())).expect("writing to a String cannot fail");
}

fn options(text: &mut String) {
    let mut groups: Vec<&str> = OPTIONS.iter().map(|option| option.group()).collect();
    groups.sort_unstable();
    groups.dedup();
    for group in groups {
        table(text, &format!("### {group}"), &["option", "value", "default", ""]);
        for option in OPTIONS.iter().filter(|option| option.group() == group) {
            let name = format!("`{}`", option.name);
            row(text, &[&name, option.value, option.default, option.help]);
        }
    }
}

/// Iterates over the name-value pairs of a RESP2 map.
fn pairs(value: &Value) -> impl Iterator<Item = (String, &Value)> {
    let Value::Array(all) = value else { panic!("{value:?}") };
    let name = |value: &Value| match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        other => panic!("{other:?}"),
    };
    all.as_chunks::<2>().0.iter().map(move |[first, second]| (name(first), second))
}

/// Collects the group, name and summary of each command.
fn commands(docs: &Value, found: &mut Vec<(String, String, String)>) {
    for (name, about) in pairs(docs) {
        let field = |wanted: &str| pairs(about).find(|(field, _)| field == wanted);
        let text = |wanted: &str| match field(wanted) {
            Some((_, Value::Bulk(bytes))) => String::from_utf8_lossy(bytes).into_owned(),
            other => panic!("{wanted} of {name}: {other:?}"),
        };
        found.push((text("group"), name.replace('|', " ").to_uppercase(), text("summary")));
        if let Some((_, inner)) = field("subcommands") {
            commands(inner, found);
        }
    }
}

fn unsupported_commands(text: &mut String) {
    table(text, "## Unsupported commands", &["feature", "commands of Valkey 9.1 and Redis 8.8"]);
    for (feature, names) in unsupported::by_feature() {
        let quoted = |name: &String| format!("`{}`", name.replace('|', " ").to_uppercase());
        row(text, &[feature, &names.iter().map(quoted).collect::<Vec<_>>().join(", ")]);
    }
}

fn metrics(text: &mut String, page: &str) {
    table(text, "## Metrics", &["metric", "type", ""]);
    let about = |line: &'static str| page.lines().filter_map(move |it| it.strip_prefix(line));
    for (name, help) in about("# HELP ").filter_map(|line| line.split_once(' ')) {
        let kind = about("# TYPE ").find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        row(text, &[&format!("`{name}`"), kind.unwrap_or_default(), help]);
    }
}

#[test]
fn reference_has_all_options_commands_and_metrics() {
    let mut cluster = Cluster::start(1, &Spec::file());
    let member = &mut cluster.members[0];
    let mut text = "# Reference\n\nAll options, commands and metrics of a cluster node. A test generates this file \
                    from the server itself.\nSet an option as a flag (`--max-clients`), an environment variable \
                    (`GRIDKV_MAX_CLIENTS`) or a key in a TOML file\n(`max_clients`).\n\n## Options\n"
        .to_owned();
    options(&mut text);
    text.push_str("\n## Commands\n");
    let mut found = Vec::new();
    commands(&member.connect().cmd("COMMAND DOCS"), &mut found);
    found.retain(|(_, name, _)| !name.ends_with(" HELP"));
    found.sort_unstable();
    let mut group = String::new();
    for (command_group, name, summary) in found {
        if command_group != group {
            table(&mut text, &format!("### {command_group}"), &["command", ""]);
            group = command_group;
        }
        row(&mut text, &[&format!("`{name}`"), &summary]);
    }
    unsupported_commands(&mut text);
    metrics(&mut text, &member.program().http_get("/metrics").1);
    // Collapse the double space in empty cells.
    let text = text.replace("|  |", "| |");

    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/docs/reference.md");
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        return std::fs::write(path, text).expect("the file can be written");
    }
    let written = std::fs::read_to_string(path).expect("the reference file exists");
    let other = written.lines().zip(text.lines()).find(|(written, now)| written != now);
    assert_eq!(other, None, "regenerate the file with UPDATE_REFERENCE=1");
    assert_eq!(written.len(), text.len(), "regenerate the file with UPDATE_REFERENCE=1");
}
