//! Checks the size of module dependency cycles, which are the strongly connected components of a
//! package's import graph.
//!
//! A module depends on another if its code, excluding tests and comments, contains a path to it
//! that starts with `crate`, `super` or `self`. A reference from a child to its parent also counts.
//! To print the sizes:
//!
//! ```text
//! cargo test -p gridkv-tests --test tidy cycles -- --nocapture
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::{code_lines, sources, without_tests};

/// The maximum number of modules in one cycle, by package.
const BOUNDS: [(&str, usize); 5] =
    [("cluster", 10), ("storage", 12), ("net", 10), ("engine/core", 10), ("engine", 15)];

type Module = Vec<String>;

/// Returns all paths in `code`. `a::{b, c}` yields `a::b` and `a::c`.
fn paths(code: &str) -> Vec<String> {
    let (mut found, mut prefixes) = (Vec::new(), Vec::<String>::new());
    let is_end = |sign: char| !sign.is_alphanumeric() && !"_:".contains(sign);
    for piece in code.split_inclusive(is_end) {
        let word = piece.trim_end_matches(is_end);
        let path = format!("{}{word}", prefixes.last().map_or("", String::as_str));
        if piece.ends_with("::{") {
            prefixes.push(path);
        } else if !word.is_empty() {
            found.push(path);
        }
        if piece.ends_with('}') {
            prefixes.pop();
        }
    }
    found
}

/// Resolves a path in the module `within` relative to the package root. Returns `None` unless the
/// path starts with `crate`, `super` or `self`.
fn resolve(path: &str, within: &Module) -> Option<Module> {
    ["crate::", "super::", "self::"].iter().find(|first| path.starts_with(**first))?;
    let mut resolved = within.clone();
    for word in path.split("::") {
        match word {
            "crate" => resolved.clear(),
            "super" => drop(resolved.pop()),
            "self" => {}
            word => resolved.push(word.to_owned()),
        }
    }
    Some(resolved)
}

/// Returns the code lines of each module of a package.
fn modules(package: &str) -> BTreeMap<Module, Vec<String>> {
    let module = |(name, text): (String, String)| {
        let path = name.strip_prefix(package)?.strip_prefix("/src/")?.strip_suffix(".rs")?;
        let words = path.split('/').filter(|word| !["mod", "lib"].contains(word));
        let module: Module = words.map(str::to_owned).collect();
        let code = code_lines(without_tests(&text)).filter(|(_, line)| !line.is_empty());
        let is_test = module.iter().any(|word| word == "tests" || word == "fuzz");
        (!is_test).then(|| (module, code.map(|(_, line)| line.to_owned()).collect()))
    };
    sources().into_iter().filter_map(module).collect()
}

fn largest_cycle(modules: &BTreeMap<Module, Vec<String>>) -> Vec<&Module> {
    let owner = |path: Module| {
        (0..=path.len()).rev().find_map(|len| Some(modules.get_key_value(&path[..len])?.0))
    };
    let mut needs: BTreeMap<&Module, BTreeSet<&Module>> = BTreeMap::new();
    for (module, lines) in modules {
        // A visibility restriction is not an import.
        let named = paths(&lines.join("\n").replace("pub(in crate", "pub(in ")).into_iter();
        needs.insert(module, named.filter_map(|path| owner(resolve(&path, module)?)).collect());
    }
    // Warshall's transitive closure.
    for between in modules.keys() {
        let further = needs[between].clone();
        needs.values_mut().filter(|its| its.contains(between)).for_each(|its| its.extend(&further));
    }
    let cycle =
        |module| needs[module].iter().copied().filter(|it| needs[it].contains(module)).collect();
    modules.keys().map(cycle).max_by_key(Vec::len).unwrap_or_default()
}

#[test]
fn module_cycles_stay_small() {
    for (package, bound) in BOUNDS {
        let modules = modules(package);
        let cycle: Vec<String> = largest_cycle(&modules).iter().map(|it| it.join("::")).collect();
        let line_count: usize = modules.values().map(Vec::len).sum();
        println!(
            "{package}: {line_count} lines, {} of {} modules in a cycle",
            cycle.len(),
            modules.len()
        );
        assert!(cycle.len() <= bound, "{package}: {cycle:?}");
    }
}

#[test]
fn cycle_is_found_through_nested_imports() {
    let code = [
        ("a", "use crate::{b::{B}, d};"),
        ("b", "super::c::run();"),
        ("c", "use super::a::A;"),
        ("d", ""),
    ];
    let modules = code.map(|(name, line)| (vec![name.to_owned()], vec![line.to_owned()])).into();
    assert_eq!(largest_cycle(&modules), [&["a"], &["b"], &["c"]]);
}
