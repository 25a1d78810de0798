//! Memory accounting for in-flight operations.
//!
//! Each holder of bytes owns a [`Charge`] for them, so the total stays correct however the holder
//! is dropped.

use std::cell::Cell;
use std::rc::Rc;

/// The sum of all charges.
#[derive(Debug, Default)]
pub(super) struct Account {
    bytes: Rc<Cell<usize>>,
}

/// A number of bytes that count against the account until the charge is dropped.
#[derive(Debug)]
pub(super) struct Charge {
    account: Rc<Cell<usize>>,
    bytes: usize,
}

impl Account {
    pub(super) fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// Charges `bytes` until the charge is dropped.
    pub(super) fn charge(&self, bytes: usize) -> Charge {
        self.bytes.set(self.bytes.get() + bytes);
        Charge { account: Rc::clone(&self.bytes), bytes }
    }
}

impl Charge {
    pub(super) fn resize(&mut self, bytes: usize) {
        self.account.set(self.account.get() - self.bytes + bytes);
        self.bytes = bytes;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let remaining = self.account.get().checked_sub(self.bytes);
        self.account.set(remaining.expect("the account covers its charges"));
    }
}
