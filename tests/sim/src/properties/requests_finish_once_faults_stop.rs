//! Every request gets a reply, and one that starts after the last fault succeeds at its first attempt,
//! however many records it needs and however long it takes.
//!
//! [`operations_complete`](super::operations_complete) accepts a timeout as a reply, so it does not
//! notice a request that can never succeed.

/// A request and its outcome.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) name: &'static str,
    pub(crate) node: usize,
    /// True if it started before the faults stopped.
    pub(crate) has_met_faults: bool,
    /// The reply or the error message, once there is one.
    pub(crate) reply: Option<Result<u64, String>>,
}

pub(crate) fn check(Request { name, node, has_met_faults, reply }: &Request) {
    match reply {
        None => panic!("a request never finishes: {name} at n{node}"),
        Some(Err(error)) if !has_met_faults => {
            panic!("a request fails without a fault: {name} at n{node}: {error}")
        }
        Some(_) => {}
    }
}
