//! Checks that every guarantee in `GUARANTEES.md` names tests, that those tests exist, and that
//! the quick tier covers every section.

use super::{none, root, test_attributes};

const PAGE: &str = "engine/docs/GUARANTEES.md";

/// Returns the files that may contain the test with this module path and name.
fn files_of(place: &str, name: &str) -> [String; 5] {
    let path = place.replace("::", "/");
    let (package, file) = path.split_once('/').unwrap_or((&path, "lib"));
    let package = if package == "sim" { "tests/sim" } else { package };
    [
        format!("tests/tests/{path}.rs"),
        format!("tests/blackbox/{path}.py"),
        format!("{package}/src/{file}.rs"),
        format!("{package}/src/{file}/mod.rs"),
        // Each simulator property has its own file.
        format!("{package}/src/{file}/{name}.rs"),
    ]
}

#[test]
fn each_guarantee_names_a_test_that_exists() {
    let page = std::fs::read_to_string(root().join(PAGE)).expect("a text");
    let rows = page.lines().filter(|line| line.starts_with("| ") && !line.starts_with("| promise"));
    let (mut missing, mut count) = (Vec::new(), 0);
    for row in rows {
        count += 1;
        let (promise, tests) = row.trim_matches('|').rsplit_once('|').expect("two columns");
        let named: Vec<&str> = tests.split('`').skip(1).step_by(2).collect();
        if named.is_empty() {
            missing.push(format!("no test of: {promise}"));
        }
        for test in named {
            let (place, name) = test.rsplit_once("::").expect("a test has a place");
            let keyword = if place.starts_with("guarantees::") { "def" } else { "fn" };
            let head = format!("{keyword} {name}(");
            let has_it = |file: &String| {
                std::fs::read_to_string(root().join(file)).is_ok_and(|text| {
                    text.contains(&head) || file.ends_with(&format!("/{name}.rs"))
                })
            };
            if !files_of(place, name).iter().any(has_it) {
                missing.push(format!("{test}: there is no such test"));
            }
        }
    }
    assert!(count > 20, "{count} guarantees");
    none("guarantees without a test", &missing);
}

#[test]
fn quick_tier_covers_each_section() {
    let is_quick = |test: &str| {
        let Some((place, name)) = test.rsplit_once("::") else { return false };
        let mut attributes =
            files_of(place, name).into_iter().filter_map(|it| test_attributes(&it, name));
        // The quick tier does not build the simulator.
        !place.starts_with("sim::") && attributes.any(|it| !it.contains("#[ignore"))
    };
    let page = std::fs::read_to_string(root().join(PAGE)).expect("a text");
    let sections: Vec<&str> = page.split("\n## ").skip(1).collect();
    assert!(sections.len() > 5);
    let uncovered = sections.iter().filter(|section| !section.split('`').any(is_quick));
    let titles: Vec<String> = uncovered.map(|section| section.lines().take(1).collect()).collect();
    none("sections that name no test of the quick tier", &titles);
}
