//! Tests of `latency`.

use crate::program::bench;

#[test]
fn latency_has_a_row_for_each_combination() {
    let run = bench("none", &[], "latency --keys 100 --duration 4ms");
    run.assert_success();
    assert_eq!(run.stdout().matches("| busy |").count(), 25);
}
