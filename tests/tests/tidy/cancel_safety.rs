//! Checks that each method of the embedded API that returns a future documents its cancel safety.

use std::collections::BTreeMap;

use super::{files, none, root};

#[test]
fn each_async_method_states_its_cancel_safety() {
    let (mut sources, mut missing, mut count) = (BTreeMap::new(), Vec::new(), 0);
    files(&root().join("engine/src/api"), "rs", &mut sources);
    for (name, text) in &sources {
        for item in text.split("\n\n") {
            let Some((docs, code)) = item.split_once("    pub ") else { continue };
            let signature = code.split('{').next().unwrap_or_default();
            if signature.starts_with("async fn ")
                || (signature.starts_with("fn ") && signature.contains("Reply<"))
            {
                count += 1;
                if !docs.contains("cancel_safety!") && !docs.contains("# Cancel safety") {
                    missing.push(format!("{name}: {signature}"));
                }
            }
        }
    }
    assert!(count > 100, "{count} methods");
    none("methods without a section on cancel safety", &missing);
}
