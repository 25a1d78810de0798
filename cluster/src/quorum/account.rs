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

    /// Charges `bytes` until the last reference to the charge is dropped.
    pub(super) fn charge(&self, bytes: usize) -> Rc<Charge> {
        self.bytes.set(self.bytes.get() + bytes);
        Rc::new(Charge { account: Rc::clone(&self.bytes), bytes })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let remaining = self.account.get().checked_sub(self.bytes);
        self.account.set(remaining.expect("the account covers its charges"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn charge_lasts_until_its_last_holder_drops() {
        let account = Account::default();
        let first = account.charge(10);
        let (second, copy) = (account.charge(5), Rc::clone(&first));
        assert_eq!(account.bytes(), 15);
        drop(first);
        drop(second);
        assert_eq!(account.bytes(), 10);
        drop(copy);
        assert_eq!(account.bytes(), 0);
    }
}
