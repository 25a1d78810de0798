//! Counters for the bytes that wait in one core: added when something begins to wait, and
//! subtracted when it ends.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use crate::clock::Clock;

/// One connection may keep one part in this many of what all clients of a core may keep, and all connections of a
/// user with restricted rights one part in [`USER_PART`]: so none can leave the others without room.
const CONNECTION_PART: usize = 8;
const USER_PART: usize = 2;

/// Rough size in bytes of what is kept besides the bytes of a key or name.
pub const ENTRY_BYTES: usize = 64;

/// A sum of bytes, shared by all code that adds to it on one core.
#[derive(Clone, Debug, Default)]
pub struct Account(Rc<Cell<usize>>);

impl Account {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.get()
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.set(self.0.get().saturating_add(bytes));
    }

    /// Subtracts bytes that were added.
    ///
    /// # Panics
    ///
    /// When more is subtracted than was added.
    pub(crate) fn subtract(&self, bytes: usize) {
        let left = self.0.get().checked_sub(bytes);
        self.0.set(left.expect("the account covers its charges"));
    }

    /// Replaces a part of the sum.
    #[inline]
    pub(crate) fn replace(&self, before: usize, after: usize) {
        if before != after {
            self.subtract(before);
            self.add(after);
        }
    }

    /// Adds bytes for as long as the returned value lives.
    pub fn weigh(&self, bytes: usize) -> Weight {
        self.add(bytes);
        Weight { account: self.clone(), bytes }
    }
}

/// Bytes that a core has handled for others since it last looked up: those of requests, replies and values. Beyond
/// [`Effort::TURN`] it turns to other work, and goes on later.
#[derive(Clone, Debug)]
pub struct Effort {
    spent: Account,
    clock: Rc<dyn Clock>,
}

impl Effort {
    /// Some milliseconds of work.
    pub const TURN: usize = 8 << 20;
    /// What any request counts, besides its bytes.
    pub const REQUEST: usize = 4 << 10;

    /// A counter at zero. `clock` times long work.
    pub fn new(clock: Rc<dyn Clock>) -> Self {
        Self { spent: Account::default(), clock }
    }

    /// The clock that long work is timed with.
    pub fn clock(&self) -> &Rc<dyn Clock> {
        &self.clock
    }

    /// Adds the time since `begun_at`, a reading of [`Clock::monotonic`].
    pub(crate) fn add_since(&self, begun_at: Duration) {
        self.add_time(self.clock.monotonic().saturating_sub(begun_at));
    }

    /// Adds bytes that were copied or read.
    #[inline]
    pub fn add(&self, bytes: usize) {
        self.spent.add(bytes);
    }

    /// Adds work that was timed: a byte takes about a nanosecond.
    pub fn add_time(&self, took: Duration) {
        self.spent.add(usize::try_from(took.as_nanos()).unwrap_or(usize::MAX));
    }

    #[inline]
    /// True when the core should turn to other work.
    pub fn is_spent(&self) -> bool {
        self.spent.bytes() >= Self::TURN
    }

    /// Begins to count anew.
    pub fn renew(&self) {
        self.spent.replace(self.spent.bytes(), 0);
    }
}

/// Replies that clients have not read.
#[derive(Clone, Debug, Default)]
pub struct Unread {
    all: Account,
    client_count: Account,
}

impl Unread {
    /// The bytes of all clients.
    pub fn bytes(&self) -> usize {
        self.all.bytes()
    }

    /// Replaces the bytes of one client.
    #[inline]
    pub fn replace(&self, before: usize, after: usize) {
        self.all.replace(before, after);
        self.client_count.replace(usize::from(before > 0), usize::from(after > 0));
    }

    /// Whether a client with so many of the bytes has to wait, since all clients together have reached `limit`: those
    /// with less than their part go on.
    pub fn leave_no_room(&self, own_bytes: usize, limit: usize) -> bool {
        self.bytes() >= limit && own_bytes > limit / self.client_count.bytes().max(1)
    }
}

/// Bytes that are counted until this is dropped.
#[derive(Debug)]
pub struct Weight {
    account: Account,
    bytes: usize,
}

impl Weight {
    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: usize) {
        self.account.add(bytes);
        self.bytes += bytes;
    }
}

impl Drop for Weight {
    fn drop(&mut self) {
        self.account.subtract(self.bytes);
    }
}

/// What the clients of a core keep there between their requests: queued requests, watched keys, subscriptions.
#[derive(Debug, Default)]
pub struct Kept {
    /// The bytes of all clients.
    pub all: Account,
    /// The parts of users with restricted rights.
    users: BTreeMap<String, Account>,
}

impl Kept {
    /// The accounts for a connection. `user` is its user, if that has restricted rights, and `limit` is for the bytes of
    /// all clients.
    pub fn owner(&mut self, user: Option<&str>, limit: usize) -> Owner {
        let user = user.map(|name| match self.users.get(name) {
            Some(account) => account.clone(),
            None => {
                self.users.retain(|_, account| account.bytes() > 0);
                self.users.entry(name.to_owned()).or_default().clone()
            }
        });
        Owner { all: self.all.clone(), user, limit }
    }
}

/// The accounts in which bytes of one connection are counted.
#[derive(Clone, Debug)]
pub struct Owner {
    all: Account,
    user: Option<Account>,
    limit: usize,
}

/// Bytes that a core keeps for one connection.
#[derive(Debug)]
pub struct Share {
    all: Weight,
    user: Option<Weight>,
    limit: usize,
}

impl Owner {
    /// An empty share in these accounts.
    pub fn share(&self) -> Share {
        let user = self.user.as_ref().map(|account| account.weigh(0));
        Share { all: self.all.weigh(0), user, limit: self.limit }
    }
}

impl Share {
    /// Gives back bytes that were added.
    pub fn subtract(&mut self, bytes: usize) {
        for weight in std::iter::once(&mut self.all).chain(&mut self.user) {
            weight.account.subtract(bytes);
            weight.bytes -= bytes;
        }
    }

    /// Adds bytes, if there is room for them. Otherwise returns for whom there is none.
    pub fn add(&mut self, bytes: usize) -> Result<(), &'static str> {
        if self.all.bytes + bytes > self.limit / CONNECTION_PART {
            return Err("one connection");
        }
        let of_user = self.user.as_ref().map_or(0, |weight| weight.account.bytes());
        if of_user + bytes > self.limit / USER_PART {
            return Err("one user");
        }
        if self.all.account.bytes() + bytes > self.limit {
            return Err("all clients");
        }
        self.all.add(bytes);
        if let Some(weight) = &mut self.user {
            weight.add(bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_leaves_room_for_others() {
        let mut kept = Kept::default();
        let fill = |owner: Owner| {
            let mut share = owner.share();
            let refused = loop {
                if let Err(refused) = share.add(10) {
                    break refused;
                }
            };
            (share, refused)
        };
        let (first, refused) = fill(kept.owner(Some("a"), 800));
        assert_eq!((first.all.bytes(), refused), (100, "one connection"));
        let others: Vec<_> = (0..4).map(|_| fill(kept.owner(Some("a"), 800))).collect();
        assert_eq!(others[2].1, "one connection");
        assert_eq!((others[3].0.all.bytes(), others[3].1), (0, "one user"));
        let free: Vec<_> = (0..5).map(|_| fill(kept.owner(None, 800))).collect();
        assert_eq!((free[3].0.all.bytes(), free[3].1), (100, "one connection"));
        assert_eq!((free[4].0.all.bytes(), free[4].1), (0, "all clients"));
        drop((first, others, free));
        assert_eq!(kept.all.bytes(), 0);
        drop(kept.owner(Some("b"), 800));
        assert_eq!(kept.users.len(), 1, "users without bytes are forgotten");
    }

    /// Clients that read nothing take the room, and one that reads late still has its part.
    #[test]
    fn unread_replies_leave_each_client_its_part() {
        let unread = Unread::default();
        unread.replace(0, 60);
        assert!(!unread.leave_no_room(60, 100));
        unread.replace(0, 50);
        assert!(unread.leave_no_room(60, 100));
        assert!(!unread.leave_no_room(50, 100));
        unread.replace(0, 10);
        assert!(unread.leave_no_room(50, 100) && !unread.leave_no_room(10, 100));
        unread.replace(60, 0);
        assert!(!unread.leave_no_room(60, 100));
    }

    #[test]
    fn effort_is_spent_until_it_is_renewed() {
        let effort = Effort::new(Rc::new(crate::clock::ManualClock::default()));
        effort.add(Effort::TURN - 1_000_000);
        assert!(!effort.is_spent());
        effort.add_time(Duration::from_millis(1));
        assert!(effort.is_spent());
        effort.renew();
        assert!(!effort.is_spent());
    }

    #[test]
    fn dropped_weight_leaves_the_account() {
        let account = Account::default();
        let (one, other) = (account.weigh(3), account.weigh(4));
        account.add(5);
        assert_eq!(account.bytes(), 12);
        drop(one);
        account.replace(5, 1);
        assert_eq!(account.bytes(), 5);
        drop(other);
        account.subtract(1);
        assert_eq!(account.bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "covers its charges")]
    fn more_than_was_added_is_never_taken_off() {
        let account = Account::default();
        account.add(1);
        account.subtract(2);
    }
}
