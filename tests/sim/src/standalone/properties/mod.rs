//! The properties of a standalone node. Each `check` function checks one operation and returns
//! whether the property applied to it.

mod each_request_completes;
mod fast_path_serves_every_client;
mod lock_without_holder_is_free;
mod reads_see_acknowledged_writes;
mod renamed_key_has_one_name;
mod replies_leave_in_order;
mod scan_returns_every_stable_key;
mod snapshot_ends_at_its_cut;
mod subscribers_are_isolated;
mod transactions_are_isolated_and_atomic;
mod work_is_bounded;

pub(super) use self::each_request_completes::each_request_completes;
pub(super) use self::fast_path_serves_every_client::fast_path_serves_every_client;
pub(super) use self::lock_without_holder_is_free::lock_without_holder_is_free;
pub(super) use self::subscribers_are_isolated::{DELAY_ROUNDS_MAX, subscribers_are_isolated};
pub(super) use self::work_is_bounded::work_is_bounded;
use super::history::History;
use crate::report::Report;

pub(super) fn check(history: &History, report: &mut Report) {
    for entry in &history.operations {
        let is_checked = transactions_are_isolated_and_atomic::check(history, entry);
        report.add("checked: isolation", is_checked.into());
        report.add("checked: renames", renamed_key_has_one_name::check(history, entry).into());
        report.add("checked: reads", reads_see_acknowledged_writes::check(history, entry).into());
        report.add("checked: order", replies_leave_in_order::check(history, entry).into());
        report.add("checked: scans", scan_returns_every_stable_key::check(history, entry).into());
        report.add("checked: snapshots", snapshot_ends_at_its_cut::check(history, entry).into());
    }
}
