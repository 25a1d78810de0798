//! HyperLogLog with 16,384 registers, in the string format of Redis. The standard error is 0.81%.
//!
//! ```text
//!   | "HYLL" | 0 dense, 1 sparse | 3 unused | cached count 8 (top bit: stale) | registers |
//!   dense:   6 bits per register, least significant first
//!   sparse:  00nnnnnn or 01nnnnnn nnnnnnnn: n + 1 zeros;  1vvvvvnn: n + 1 times the value v + 1
//! ```
//!
//! The cached count is ignored, and written as stale, so that counting never writes. The estimator
//! is algorithm 6 of Ertl, "New cardinality estimation algorithms for HyperLogLog sketches" (2017).

const INDEX_BITS: u32 = 14;
const REGISTER_COUNT: usize = 1 << INDEX_BITS;
/// The number of hash bits that determine the value of a register.
const VALUE_BITS: usize = 64 - INDEX_BITS as usize;
const DENSE_BYTES: usize = REGISTER_COUNT * 6 / 8;
const SPARSE_BYTES_MAX: usize = 3_000;
const SPARSE_VALUE_MAX: u8 = 32;

/// The reason why a string is not a HyperLogLog.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InvalidSketch {
    Header,
    Registers,
}

/// An approximate set that can only be counted.
#[derive(Clone, PartialEq, Eq)]
pub(crate) enum HyperLogLog {
    /// The indexes and values of the registers that are not zero, in order.
    Sparse(Vec<(u16, u8)>),
    /// The packed registers.
    Dense(Vec<u8>),
}

impl HyperLogLog {
    pub(crate) const EMPTY: Self = Self::Sparse(Vec::new());

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, InvalidSketch> {
        let mut codes = match bytes.strip_prefix(b"HYLL").and_then(<[u8]>::split_first_chunk::<12>)
        {
            Some(([0, ..], body)) if body.len() == DENSE_BYTES => {
                return Ok(Self::Dense(body.to_vec()));
            }
            Some(([1, ..], body)) => body.iter().copied(),
            _ => return Err(InvalidSketch::Header),
        };
        let (mut registers, mut index) = (Vec::new(), 0);
        while usize::from(index) <= REGISTER_COUNT
            && let Some(code) = codes.next()
        {
            let low = u16::from(code & 0x3f);
            index += 1 + match code >> 6 {
                0 => low,
                1 => low << 8 | u16::from(codes.next().ok_or(InvalidSketch::Registers)?),
                _ => {
                    registers
                        .extend((index..=index + low % 4).map(|at| (at, (code >> 2 & 31) + 1)));
                    low % 4
                }
            };
        }
        (usize::from(index) == REGISTER_COUNT)
            .then_some(Self::Sparse(registers))
            .ok_or(InvalidSketch::Registers)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = b"HYLL\0\0\0\0\0\0\0\0\0\0\0\x80".to_vec();
        let registers = match self {
            Self::Dense(packed) => return [&out[..], packed].concat(),
            Self::Sparse(registers) => registers,
        };
        out[4] = 1;
        let write_zeros = |out: &mut Vec<u8>, count: u16| match count {
            0 => {}
            1..=64 => out.push(count as u8 - 1),
            _ => out.extend((0x4000 | (count - 1)).to_be_bytes()),
        };
        let mut next = 0;
        for run in registers.chunk_by(|a, b| (a.0 + 1, a.1) == *b).flat_map(|run| run.chunks(4)) {
            let (index, value) = run[0];
            write_zeros(&mut out, index - next);
            out.push(0x80 | (value - 1) << 2 | (run.len() as u8 - 1));
            next = index + run.len() as u16;
        }
        write_zeros(&mut out, REGISTER_COUNT as u16 - next);
        if out.len() > SPARSE_BYTES_MAX { self.to_dense().encode() } else { out }
    }

    pub(crate) fn to_dense(&self) -> Self {
        let mut dense = Self::Dense(vec![0; DENSE_BYTES]);
        dense.merge(self);
        dense
    }

    /// Adds an element. Returns true if a register has changed.
    pub(crate) fn insert(&mut self, element: &[u8]) -> bool {
        let hash = murmur_hash_64a(element);
        let value = (hash >> INDEX_BITS | 1 << VALUE_BITS).trailing_zeros() + 1;
        self.raise((hash % REGISTER_COUNT as u64) as u16, value as u8)
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        match (&mut *self, other) {
            (_, Self::Sparse(registers)) => {
                registers.iter().for_each(|it| _ = self.raise(it.0, it.1));
            }
            (Self::Sparse(_), Self::Dense(_)) => {
                let sparse = std::mem::replace(self, other.clone());
                self.merge(&sparse);
            }
            (Self::Dense(own), Self::Dense(other)) => {
                for (own, other) in own.as_chunks_mut().0.iter_mut().zip(other.as_chunks().0) {
                    let [low @ .., _, _] = maxima(word_of(own), word_of(other)).to_le_bytes();
                    *own = low;
                }
            }
        }
    }

    fn raise(&mut self, index: u16, value: u8) -> bool {
        match self {
            Self::Sparse(registers)
                if value > SPARSE_VALUE_MAX || registers.len() > SPARSE_BYTES_MAX =>
            {
                *self = self.to_dense();
                return self.raise(index, value);
            }
            Self::Sparse(registers) => match registers.binary_search_by_key(&index, |it| it.0) {
                Ok(at) if registers[at].1 >= value => return false,
                Ok(at) => registers[at].1 = value,
                Err(at) => registers.insert(at, (index, value)),
            },
            Self::Dense(packed) => {
                let [a, b, c] = &mut packed.as_chunks_mut().0[usize::from(index / 4)];
                let (word, shift) = (u32::from_le_bytes([*a, *b, *c, 0]), index % 4 * 6);
                if word >> shift & 63 >= value.into() {
                    return false;
                }
                [*a, *b, *c, _] = (word & !(63 << shift) | u32::from(value) << shift).to_le_bytes();
            }
        }
        true
    }

    /// Returns the number of registers with each value above zero.
    fn histogram(&self) -> [u32; 64] {
        // Consecutive increments of one counter would wait for each other.
        let mut counts = [[0_u32; 64]; 8];
        match self {
            Self::Sparse(registers) => {
                registers.iter().for_each(|it| counts[0][usize::from(it.1)] += 1);
            }
            Self::Dense(packed) => {
                for word in packed.as_chunks().0.iter().map(word_of) {
                    (0..8).for_each(|at| counts[at][(word >> (6 * at) & 63) as usize] += 1);
                }
            }
        }
        std::array::from_fn(|value| counts.iter().filter(|_| value > 0).map(|it| it[value]).sum())
    }

    /// Estimates the number of distinct elements.
    pub(crate) fn count(&self) -> i64 {
        let (m, histogram) = (REGISTER_COUNT as f64, self.histogram().map(f64::from));
        let saturated = m * tau(1.0 - histogram[VALUE_BITS + 1] / m);
        let z = histogram[1..=VALUE_BITS].iter().rfold(saturated, |z, count| (z + count) / 2.0);
        let z = z + m * sigma(1.0 - histogram.iter().sum::<f64>() / m);
        (m * m / (2.0 * std::f64::consts::LN_2 * z)).round() as i64
    }
}

/// Returns eight packed registers.
#[inline]
fn word_of(&[a, b, c, d, e, f]: &[u8; 6]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// Returns the larger of each pair of packed registers.
#[inline]
fn maxima(a: u64, b: u64) -> u64 {
    // Every other register, and the bit above each, which a subtraction borrows if it is the smaller.
    const EVEN: u64 = 0x03f0_3f03_f03f;
    const ABOVE: u64 = 0x0400_4004_0040;
    let even = |a: u64, b: u64| {
        let kept = ((a | ABOVE) - b) & ABOVE;
        b ^ (a ^ b) & (kept - (kept >> 6))
    };
    even(a & EVEN, b & EVEN) | even(a >> 6 & EVEN, b >> 6 & EVEN) << 6
}

/// Corrects for the fraction `x` of registers that are zero. 64 terms exceed the precision of `f64`.
fn sigma(x: f64) -> f64 {
    let powers = std::iter::successors(Some(x * x), |power| Some(power * power));
    (0..64)
        .zip(powers.take_while(|it| *it > 0.0))
        .fold(x, |sum, (k, power)| sum + power * 2_f64.powi(k))
}

/// Corrects for the fraction `1 - x` of registers that are saturated.
fn tau(x: f64) -> f64 {
    let roots = std::iter::successors(Some(x.sqrt()), |root| Some(root.sqrt()));
    (1..64)
        .zip(roots.take_while(|it| *it < 1.0))
        .fold(1.0 - x, |sum, (k, root)| sum - (1.0 - root).powi(2) / 2_f64.powi(k))
        / 3.0
}

/// Appleby's MurmurHash64A, with the seed that the format prescribes.
fn murmur_hash_64a(bytes: &[u8]) -> u64 {
    let multiply = |it: u64| it.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let fold = |it: u64| it ^ it >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = 0xadc8_3b19 ^ multiply(bytes.len() as u64);
    for word in words {
        hash = multiply(hash ^ multiply(fold(multiply(u64::from_le_bytes(*word)))));
    }
    if !tail.is_empty() {
        hash = multiply(hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    fold(multiply(fold(hash)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merge_equals_adding_all_elements() {
        let sketch = |numbers: std::ops::Range<u32>| {
            let mut sketch = HyperLogLog::EMPTY;
            numbers.for_each(|number| _ = sketch.insert(&number.to_le_bytes()));
            sketch
        };
        for middle in [100, 20_000, 39_900] {
            let mut merged = sketch(0..middle);
            merged.merge(&sketch(middle..40_000));
            assert!(merged == sketch(0..40_000), "{middle}");
            assert!((39_000..41_000).contains(&merged.count()));
        }
    }
}
