//! Repository lints: dependencies between packages, module documentation, file and function length,
//! and links.
//!
//! The limits below are ratchets: they may only be lowered.

mod cancel_safety;
mod guarantees;
mod layers;
mod layout;
mod links;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

const PACKAGES: [&str; 12] = [
    "bench",
    "cluster",
    "engine",
    "engine/core",
    "engine/tools",
    "net",
    "storage",
    "tests",
    "tests/fuzz",
    "tests/model",
    "tests/sim",
    "tests/xtask",
];

/// Files with more lines than this must be split, or be listed in `LONG_FILES` with a reason.
const FILE_LINES_WARN: usize = 700;
const FILE_LINES_MAX: usize = 1_000;
const LONG_FILES: [&str; 0] = [];

/// Longer functions must be listed in `LONG_FUNCTIONS`. Test code is exempt.
const FUNCTION_LINES_MAX: usize = 70;
const LONG_FUNCTIONS: [&str; 0] = [];

/// Files of `engine` that listen, serve the admin port, or belong to the command line.
const SOCKET_PLACES: [&str; 5] = [
    "engine/src/server/admin/",
    "engine/src/bin/gridkv/cli/",
    "engine/src/runtime/sockets/listen.rs",
    "engine/src/telemetry/otlp.rs",
    "engine/src/runtime/sockets/tls/disabled.rs",
];

/// Files of `engine` that persist configuration, users, identity or membership, manage socket
/// files, or read machine statistics.
const FILE_PLACES: [&str; 18] = [
    "engine/src/config/memory.rs",
    "engine/src/bin/gridkv/cli/",
    "engine/src/runtime/identity_files.rs",
    "engine/src/backup/restore/",
    "engine/src/peers/control/state_writer.rs",
    "engine/src/peers/auth/revoked_keys.rs",
    "engine/src/peers/catalog.rs",
    "engine/src/peers/status/disk_probe.rs",
    "engine/src/peers/start.rs",
    "engine/src/server/functions.rs",
    "engine/src/server/rewrite.rs",
    "engine/src/runtime/lifecycle/cpus.rs",
    "engine/src/runtime/sockets/listen.rs",
    "engine/src/bin/gridkv/main.rs",
    "engine/src/server/metrics.rs",
    "engine/src/telemetry/process.rs",
    "engine/src/runtime/lifecycle/startup.rs",
    "engine/src/server/users/",
];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the package is in the repository").into()
}

/// Adds all files with this extension under `directory` to `found`, with their contents.
fn files(directory: &Path, extension: &str, found: &mut BTreeMap<String, String>) {
    for entry in std::fs::read_dir(directory).expect("a directory").map_while(Result::ok) {
        let path = entry.path();
        if path.is_dir() {
            files(&path, extension, found);
        } else if path.extension().is_some_and(|it| it == extension) {
            let name = path.strip_prefix(root()).expect("it is in the repository");
            let text = std::fs::read_to_string(&path).expect("a text");
            found.insert(name.display().to_string(), text);
        }
    }
}

fn sources() -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for package in PACKAGES {
        for folder in ["src", "tests", "examples", "benches"] {
            let directory = root().join(package).join(folder);
            if directory.is_dir() {
                files(&directory, "rs", &mut found);
            }
        }
    }
    assert!(found.len() > 50);
    found
}

/// Returns the names of the files in the repository, one per line.
fn tracked_files() -> String {
    let listed = std::process::Command::new("git").arg("ls-files").current_dir(root()).output();
    let listed = listed.expect("git is installed");
    assert!(listed.status.success(), "this is not a git checkout: {listed:?}");
    String::from_utf8(listed.stdout).expect("file names are UTF-8")
}

/// Fails with the list of findings, if there are any.
fn none(what: &str, found: &[String]) {
    assert!(found.is_empty(), "{what}:\n{}", found.join("\n"));
}

/// Returns a source file without its trailing test module.
fn without_tests(text: &str) -> &str {
    text.split_once("mod tests {\n").map_or(text, |(code, _)| code)
}

/// Returns the attributes that follow `#[test]`, if `file` exists and has a test of this name.
fn test_attributes(file: &str, name: &str) -> Option<String> {
    let text = std::fs::read_to_string(root().join(file)).ok()?;
    let mut tests = text.split("#[test]\n").skip(1).filter_map(|test| test.split_once("fn "));
    let (attributes, _) = tests.find(|(_, rest)| rest.starts_with(&format!("{name}(")))?;
    Some(attributes.to_owned())
}

fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = text.lines().enumerate().map(|(index, line)| (index + 1, line));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

#[test]
fn packages_depend_only_downwards() {
    let allowed = BTreeMap::from([
        ("gridkv-fuzz", vec![]),
        ("gridkv-cluster", vec![]),
        ("gridkv-model", vec![]),
        ("gridkv-xtask", vec![]),
        ("gridkv-net", vec!["gridkv-cluster"]),
        ("gridkv-storage", vec!["gridkv-cluster"]),
        ("gridkv-core", vec!["gridkv-cluster", "gridkv-storage"]),
        ("gridkv-tools", vec!["gridkv-cluster", "gridkv-core", "gridkv-net", "gridkv-storage"]),
        (
            "gridkv",
            vec!["gridkv-cluster", "gridkv-core", "gridkv-net", "gridkv-storage", "gridkv-tools"],
        ),
        (
            "gridkv-bench",
            vec!["gridkv", "gridkv-cluster", "gridkv-core", "gridkv-net", "gridkv-storage"],
        ),
        ("gridkv-sim", vec!["gridkv-cluster", "gridkv-core", "gridkv-storage"]),
        (
            "gridkv-tests",
            vec![
                "gridkv",
                "gridkv-cluster",
                "gridkv-core",
                "gridkv-net",
                "gridkv-storage",
                "gridkv-tools",
            ],
        ),
    ]);
    let mut seen = BTreeSet::new();
    for package in PACKAGES {
        let text = std::fs::read_to_string(root().join(package).join("Cargo.toml")).unwrap();
        let manifest: toml::Table = text.parse().unwrap();
        let name = manifest["package"]["name"].as_str().unwrap();
        let kinds = ["dependencies", "dev-dependencies", "build-dependencies"];
        for kind in kinds {
            let Some(table) = manifest.get(kind).and_then(toml::Value::as_table) else { continue };
            for dependency in table.keys().filter(|it| it.starts_with("gridkv") && *it != name) {
                let is_test_support = kind == "dev-dependencies" && dependency == "gridkv-fuzz";
                let is_allowed = is_test_support || allowed[name].contains(&dependency.as_str());
                assert!(is_allowed, "{name} uses {dependency}");
            }
        }
        seen.insert(name.to_owned());
    }
    assert_eq!(seen.len(), allowed.len());
}

#[test]
fn every_file_has_module_documentation() {
    let mut bare = Vec::new();
    for (name, text) in sources() {
        // The parent module describes its tests.
        if !text.starts_with("//!")
            && !name.ends_with("/tests.rs")
            && !name.ends_with("/tests/mod.rs")
        {
            bare.push(name);
        }
    }
    none("files without //! documentation", &bare);
}

#[test]
fn no_file_is_too_long() {
    let mut long = Vec::new();
    for (name, text) in sources() {
        let count = text.lines().count();
        assert!(count <= FILE_LINES_MAX, "{name} has {count} lines: split it");
        if count > FILE_LINES_WARN && !LONG_FILES.contains(&name.as_str()) {
            long.push(format!("{name}: {count} lines"));
        }
    }
    none("files that should be split into modules", &long);
}

#[test]
fn no_function_is_too_long() {
    let mut long = Vec::new();
    for (name, text) in sources() {
        if (name.starts_with("tests/") && !name.starts_with("tests/sim/"))
            || name.contains("/tests")
        {
            continue;
        }
        let lines: Vec<&str> = without_tests(&text).lines().collect();
        for (start, line) in lines.iter().enumerate() {
            let indent = line.len() - line.trim_start().len();
            let words = line.trim_start();
            let is_function = words.contains("fn ")
                && !words.starts_with("//")
                && ["fn ", "pub", "async fn", "const fn", concat!("unsafe", " fn")]
                    .iter()
                    .any(|it| words.starts_with(it));
            // A declaration ends with a semicolon, a definition has a brace.
            let head = lines[start..].iter().find(|line| line.ends_with(['{', ';', '}']));
            if !is_function || !head.is_some_and(|line| line.ends_with('{')) {
                continue;
            }
            // In formatted code, a function ends at the first closing brace with the same
            // indentation.
            let end = format!("{}}}", " ".repeat(indent));
            let length = lines[start..].iter().position(|line| *line == end).unwrap_or(0) + 1;
            let called = words.split("fn ").nth(1).and_then(|it| it.split(['(', '<']).next());
            let place = format!("{name} {}", called.unwrap_or("?"));
            if length > FUNCTION_LINES_MAX && !LONG_FUNCTIONS.contains(&place.as_str()) {
                long.push(format!("{place}: {length} lines"));
            }
        }
    }
    none("functions that are too long", &long);
}

#[test]
fn sources_have_no_leftovers() {
    let leftovers = [concat!("todo", "!("), concat!("unimplemented", "!("), concat!("dbg", "!(")];
    let mut found = Vec::new();
    for (name, text) in sources() {
        for (number, line) in code_lines(&text) {
            if leftovers.iter().any(|it| line.contains(it)) {
                found.push(format!("{name}:{number}: {}", line.trim()));
            }
        }
    }
    none("leftovers", &found);
}

/// The full tier runs all ignored tests, so a test cannot be switched off this way.
#[test]
fn ignored_tests_are_slow_or_need_something() {
    let mut found = Vec::new();
    for (name, text) in sources() {
        for (number, line) in code_lines(&text) {
            let Some(reason) = line.trim_start().strip_prefix("#[ignore") else { continue };
            if reason != " = \"slow\"]" && !reason.starts_with(" = \"needs ") {
                found.push(format!("{name}:{number}"));
            }
        }
    }
    none("ignored tests whose reason is neither \"slow\" nor \"needs ...\"", &found);
}

#[test]
fn sources_are_plain_text() {
    let mut all = sources();
    for extension in ["toml", "md", "txt"] {
        for package in PACKAGES {
            files(&root().join(package), extension, &mut all);
        }
    }
    let mut found = Vec::new();
    for (name, text) in all {
        for (number, line) in text.lines().enumerate() {
            if !line.is_ascii() || (line.ends_with(' ') && !name.ends_with(".txt")) {
                found.push(format!("{name}:{}: {line}", number + 1));
            }
        }
    }
    none("lines that are not ASCII, or end in a blank", &found);
}

#[test]
fn unsafe_code_needs_a_reason_per_module() {
    for (name, level) in [
        ("bench", "forbid"),
        ("cluster", "forbid"),
        ("engine", "deny"),
        ("engine/core", "deny"),
        ("engine/tools", "forbid"),
        ("net", "deny"),
        ("storage", "deny"),
        ("tests", "forbid"),
    ] {
        let library = std::fs::read_to_string(root().join(name).join("src/lib.rs")).unwrap();
        let rule = format!("#![{level}(unsafe_code)]");
        assert!(library.lines().any(|line| line == rule), "{name} begins with {rule}");
    }
    // Exceptions for whole crates or whole files are not allowed.
    let mut found = Vec::new();
    for (name, text) in sources() {
        for (number, line) in code_lines(&text) {
            if line.contains(concat!("#![allow(unsafe", "_code")) {
                found.push(format!("{name}:{number}"));
            }
        }
    }
    none("files that allow unsafe code themselves instead of at their module declaration", &found);
}

#[test]
fn executor_is_used_in_one_module_only() {
    let mut found = Vec::new();
    for (name, text) in sources() {
        let is_allowed = name.starts_with("engine/src/runtime/executor/");
        let names = code_lines(&text).any(|(_, line)| line.contains(concat!("glom", "mio")));
        if names && !is_allowed && name.contains("/src/") {
            found.push(name);
        }
    }
    none("files that name the executor", &found);
}

/// Returns the files in `engine`, outside of `places`, whose code contains one of these words.
fn elsewhere(words: &[&str], places: &[&str]) -> Vec<String> {
    let has_word = |text: &str| {
        code_lines(without_tests(text)).any(|(_, line)| words.iter().any(|it| line.contains(it)))
    };
    let all = sources().into_iter().filter(|(name, _)| name.starts_with("engine/src/"));
    let found = all.filter(|(name, text)| {
        !places.iter().any(|place| name.starts_with(place)) && has_word(text)
    });
    found.map(|(name, _)| name).collect()
}

#[test]
fn socket_and_file_io_stay_in_place() {
    let sockets =
        elsewhere(&["TcpListener", "TcpStream", "UdpSocket", "UnixStream"], &SOCKET_PLACES);
    none("files that have sockets", &sockets);
    let files = elsewhere(&["std::fs::", "File::open", "File::create"], &FILE_PLACES);
    none("files that use the file system", &files);
}

#[test]
#[ignore = "needs git"]
fn top_level_has_only_expected_entries() {
    let text = tracked_files();
    let entries: BTreeSet<&str> = text
        .lines()
        .filter_map(|line| line.split('/').next())
        .filter(|it| !it.starts_with('.'))
        .collect();
    let mut expected = BTreeSet::from([
        "Cargo.lock",
        "Cargo.toml",
        "LICENSE",
        "README.md",
        "README.zh.md",
        "findings",
    ]);
    expected.extend(PACKAGES.iter().filter(|package| !package.contains('/')));
    assert_eq!(entries, expected);
}

/// Returns the lines of the code blocks in a README, without comments.
fn examples(readme: &str) -> Vec<String> {
    let text = std::fs::read_to_string(root().join(readme)).expect("a text");
    let blocks = text.split("```").skip(1).step_by(2).filter(|block| !block.starts_with("text"));
    let code = |line: &str| -> String {
        let code = line.split("  #").next().and_then(|it| it.split("  //").next());
        code.unwrap_or_default().trim_end().to_owned()
    };
    blocks.flat_map(str::lines).map(code).collect()
}

#[test]
fn translated_readme_has_the_same_commands() {
    assert!(examples("README.md").len() > 20);
    assert_eq!(examples("README.md"), examples("README.zh.md"));
}

/// See `tests/mutants.sh`.
#[test]
#[ignore = "needs git"]
fn mutant_patches_still_apply() {
    let mut found = BTreeMap::new();
    files(&root().join("tests/mutants"), "patch", &mut found);
    let fits = |name: &String| {
        let mut git = std::process::Command::new("git");
        git.args(["apply", "--check", "--recount", "-C1"]).arg(name).current_dir(root());
        git.status().expect("git runs").success()
    };
    let stale: Vec<String> = found.into_keys().filter(|name| !fits(name)).collect();
    none("patches that do not apply any more", &stale);
}

/// Returns true if there is a test of this description: a target, and a name with its modules.
fn is_existing_test(description: &str) -> bool {
    let Some((target, path)) = description.split_once(' ') else { return false };
    let folder = match target.strip_prefix("gridkv") {
        Some("") => "engine/src".to_owned(),
        Some("-core") => "engine/core/src".to_owned(),
        Some("-tools") => "engine/tools/src".to_owned(),
        Some("-sim") => "tests/sim/src".to_owned(),
        Some(package) => format!("{}/src", package.trim_start_matches('-')),
        None => format!("tests/tests/{target}"),
    };
    let path = format!("{folder}/{}", path.replace("::", "/"));
    let (module, name) = path.rsplit_once('/').expect("the path has a folder");
    let modules = [module, module.trim_end_matches("/tests")];
    let mut files = modules.iter().flat_map(|it| [format!("{it}.rs"), format!("{it}/mod.rs")]);
    files.any(|file| test_attributes(&file, name).is_some())
}

#[test]
fn each_mutant_names_a_test_that_exists() {
    let mut patches = BTreeMap::new();
    files(&root().join("tests/mutants"), "patch", &mut patches);
    patches.retain(|_, text| {
        let tests: Vec<&str> =
            text.lines().filter_map(|line| line.strip_prefix("Test: ")).collect();
        tests.is_empty() || !tests.into_iter().all(is_existing_test)
    });
    none("mutants without a valid line `Test: TARGET NAME`", &Vec::from_iter(patches.into_keys()));
}

/// The name of a failing test in CI should identify its subject. The full statement belongs in the
/// doc comment.
#[test]
fn tests_have_short_names_with_a_subject() {
    let mut found = Vec::new();
    for (file, text) in sources() {
        for test in text.split("#[test]\n").skip(1) {
            let name = test.split("fn ").nth(1).and_then(|rest| rest.split('(').next());
            let words: Vec<&str> = name.unwrap_or_default().split('_').collect();
            let vague = ["what", "whatever", "who", "whoever", "nobody", "nothing", "those", "it"];
            if words.len() > 8 || vague.contains(&words[0]) {
                found.push(format!("{file}: {}", words.join("_")));
            }
        }
    }
    none("tests to rename", &found);
}
