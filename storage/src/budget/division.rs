//! Divides a budget among the shards of a node.
//!
//! Each shard first gets what it cannot give up. The rest goes to one [`Urgency`] after another, and
//! within each by max-min fairness (Bertsekas and Gallager, "Data Networks", section 6.5.2).

/// Each shard keeps an equal share divided by this, so that no other can make it unusable.
const MINIMUM_DIVISOR: u64 = 8;

/// What a shard has and wants of a budget.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Claim {
    /// The size of the budget, as the shard knew it.
    pub(super) total_bytes: u64,
    pub(super) used_bytes: u64,
    /// The part that it cannot free by evicting.
    pub(super) fixed_bytes: u64,
    /// The part of that which its policy exempts. Shards that compete get equal parts on top of it.
    pub(super) exempt_bytes: u64,
    /// With less than this, it rejects writes.
    pub(super) needed_bytes: u64,
    /// With less than this, it evicts.
    pub(super) wanted_bytes: u64,
    /// Its recent reads and writes.
    pub(super) access_count: u64,
    /// Its recent evictions or, for a cache, disk reads.
    pub(super) miss_count: u64,
}

impl Claim {
    /// Returns the claim for a budget of this size. What a shard wanted of a larger one is void.
    pub(super) fn within(self, total_bytes: u64) -> Self {
        if self.total_bytes <= total_bytes {
            return self;
        }
        let fixed_bytes = self.fixed_bytes.min(self.used_bytes);
        let (needed_bytes, wanted_bytes) = (fixed_bytes, self.used_bytes);
        Self { total_bytes, fixed_bytes, needed_bytes, wanted_bytes, ..self }
    }
}

#[derive(Clone, Copy)]
enum Urgency {
    /// The memory without which a shard rejects writes.
    Essential,
    /// The further memory of a shard that is in use.
    Active,
    /// The further memory of a shard that is hardly used: if all such shards lost their memory, they
    /// would miss less than another one does now.
    Idle,
}

/// Returns the bytes for each claim. Their sum is at most `total_bytes`, and less if all are satisfied.
pub(super) fn divide(total_bytes: u64, claims: &[Claim]) -> Vec<u64> {
    let count = claims.len() as u64;
    let minimum = total_bytes / count / MINIMUM_DIVISOR;
    let mut parts: Vec<u64> = claims.iter().map(|it| it.fixed_bytes.max(minimum)).collect();
    let fixed_bytes: u64 = parts.iter().sum();
    if fixed_bytes > total_bytes {
        // All shards are then equally far into their reserves.
        return parts.into_iter().map(|part| scale(total_bytes, part, fixed_bytes)).collect();
    }
    let miss_count_max = claims.iter().map(|it| it.miss_count).max().unwrap_or(0);
    let demand_of = |claim: &Claim, urgency| match urgency {
        Urgency::Essential => claim.needed_bytes,
        Urgency::Active if claim.access_count * count < miss_count_max => 0,
        Urgency::Active | Urgency::Idle => claim.wanted_bytes,
    };
    for urgency in [Urgency::Essential, Urgency::Active, Urgency::Idle] {
        let is_essential = matches!(urgency, Urgency::Essential);
        let raise_to = |level: u64| {
            let claims = parts.iter().zip(claims);
            claims.map(move |(part, claim)| {
                let base = if is_essential { 0 } else { claim.exempt_bytes };
                demand_of(claim, urgency).min(base.saturating_add(level)).max(*part)
            })
        };
        let level = highest(total_bytes, |level| raise_to(level).sum::<u64>() <= total_bytes);
        parts = raise_to(level).collect();
    }
    assert!(parts.iter().sum::<u64>() <= total_bytes, "the parts fit into the budget");
    parts
}

/// Returns `bytes * part / whole`, for a part that does not exceed the whole.
pub(super) fn scale(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part) / u128::from(whole.max(1))) as u64
}

/// Returns the highest number up to `high` that `fits`, which must then be true for all lower ones.
fn highest(mut high: u64, fits: impl Fn(u64) -> bool) -> u64 {
    let mut low = if fits(high) { high } else { 0 };
    while low < high {
        let middle = high - (high - low) / 2;
        if fits(middle) {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evicting(wanted_bytes: u64) -> Claim {
        Claim { wanted_bytes, access_count: 10, ..Claim::default() }
    }

    fn fixed(bytes: u64) -> Claim {
        let needed_bytes = bytes + 10;
        Claim { fixed_bytes: bytes, needed_bytes, wanted_bytes: needed_bytes, ..Claim::default() }
    }

    #[test]
    fn unused_shares_go_to_the_others_equally() {
        assert_eq!(divide(3_200, &[0, 500, 2_000, 9_000].map(evicting)), [100, 500, 1_300, 1_300]);
    }

    #[test]
    fn idle_shard_yields_to_one_that_misses() {
        let missing = |miss_count| Claim { miss_count, access_count: 100, ..evicting(2_000) };
        assert_eq!(divide(1_600, &[evicting(800), missing(20)]), [800, 800]);
        assert_eq!(divide(1_600, &[evicting(800), missing(21)]), [100, 1_500]);
    }

    #[test]
    fn eviction_precedes_the_rejection_of_writes() {
        assert_eq!(divide(1_600, &[fixed(1_200), evicting(800)]), [1_210, 390]);
    }

    #[test]
    fn excess_is_shared_in_proportion() {
        assert_eq!(divide(1_600, &[fixed(1_500), fixed(500)]), [1_200, 400]);
    }
}
