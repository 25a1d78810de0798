//! Kills the server while clients write. `kill_rounds --rounds 50` runs a longer version.

use gridkv_tests::data::temp_path;
use gridkv_tests::durability::rounds::{Options, Summary, arguments, run};
use gridkv_tests::process::eprint_line;
use gridkv_tests::{assert_contains, seed};

/// Runs three kill rounds with these server arguments.
fn three_rounds(arguments: Vec<String>) -> Result<Summary, String> {
    let seed = seed(0x7177);
    let (parent, data) = temp_path("data");
    let options = Options { round_count: 3, seed, program: None, arguments, data, client_count: 4 };
    let result = run(&options, &mut eprint_line);
    if result.is_err() {
        let _kept = parent.keep();
    }
    result
}

#[test]
fn acknowledged_writes_survive_kills() {
    let cpu_count = std::thread::available_parallelism().map_or(1, usize::from);
    let summary = three_rounds(arguments("file", cpu_count.min(2)));
    let summary = summary.unwrap_or_else(|failure| panic!("{failure}"));
    assert_eq!(summary.round_count, 3);
    assert!(summary.acknowledged_count > 0, "{summary:?}");
}

#[test]
#[ignore = "slow"]
fn acknowledged_writes_survive_kills_on_lsm() {
    let summary = three_rounds(arguments("lsm", 1)).unwrap_or_else(|failure| panic!("{failure}"));
    assert!(summary.acknowledged_count > 0, "{summary:?}");
}

#[test]
fn harness_detects_a_volatile_store() {
    let failure = three_rounds(vec!["--storage".to_owned(), "memory".to_owned()]).unwrap_err();
    assert_contains(&failure, &["returned nothing instead of"]);
}
