//! Random writes: small and large values, deletions, values that expire, and counters.

use std::time::Duration;

use fastrand::Rng;

/// The keys of a client, by index. Text keys come first, followed by counters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyLayout {
    /// Number of text keys.
    pub text_count: usize,
    /// Number of counter keys.
    pub counter_count: usize,
}

impl KeyLayout {
    /// Returns the total number of keys.
    pub fn count(&self) -> usize {
        self.text_count + self.counter_count
    }

    /// Returns `true` if the key is a counter.
    pub fn is_counter(&self, key: usize) -> bool {
        assert!(key < self.count());
        key >= self.text_count
    }
}

/// Returns the name of a client's key.
pub fn key_name(client: u16, key: usize) -> Vec<u8> {
    format!("client:{client}:{key}").into_bytes()
}

/// A write to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOp {
    /// Sets a text value.
    Set {
        /// Length of the value after its header, in bytes.
        filler_len: usize,
        /// Time to live, or `None` for no expiry.
        ttl: Option<Duration>,
    },
    /// Deletes the key.
    Delete,
    /// Increments a counter. Only valid for counter keys.
    Increment,
}

/// Returns a random key and a random write to it.
pub fn random_write(rng: &mut Rng, keys: KeyLayout) -> (usize, WriteOp) {
    let key = rng.usize(..keys.count());
    let write_op = match rng.u8(..100) {
        0..15 => WriteOp::Delete,
        _ if keys.is_counter(key) => WriteOp::Increment,
        kind => WriteOp::Set { filler_len: random_filler_len(rng), ttl: random_ttl(rng, kind) },
    };
    (key, write_op)
}

/// Returns a random time to live. Some values expire before they are read, some while they are
/// being read, and some outlast the run.
fn random_ttl(rng: &mut Rng, kind: u8) -> Option<Duration> {
    let millis = match kind {
        15..20 => rng.u64(1..100),
        20..25 => rng.u64(500..3_000),
        25..30 => 3_600_000,
        _ => return None,
    };
    Some(Duration::from_millis(millis))
}

fn random_filler_len(rng: &mut Rng) -> usize {
    match rng.u8(..100) {
        0..50 => rng.usize(..100),
        50..85 => rng.usize(100..2_000),
        85..97 => rng.usize(4_000..12_000),
        _ => rng.usize(80_000..200_000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every kind of write is generated, and only counters are incremented.
    #[test]
    fn every_kind_of_write_occurs() {
        let keys = KeyLayout { text_count: 20, counter_count: 5 };
        let mut rng = Rng::with_seed(1);
        let writes: Vec<_> =
            std::iter::repeat_with(|| random_write(&mut rng, keys)).take(5_000).collect();
        for (key, write_op) in &writes {
            match write_op {
                WriteOp::Set { .. } => assert!(!keys.is_counter(*key)),
                WriteOp::Increment => assert!(keys.is_counter(*key)),
                WriteOp::Delete => {}
            }
        }
        let occurs = |kind: fn(&WriteOp) -> bool| writes.iter().any(|(_, write_op)| kind(write_op));
        assert!(occurs(|it| *it == WriteOp::Increment));
        assert!(occurs(|it| *it == WriteOp::Delete));
        assert!(occurs(|it| matches!(it, WriteOp::Set { ttl: Some(_), .. })));
        assert!(occurs(|it| matches!(it, WriteOp::Set { filler_len: 100_000.., .. })));
    }
}
