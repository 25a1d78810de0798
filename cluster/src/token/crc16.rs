//! CRC-16/XMODEM (polynomial 0x1021, not reflected, initial and final value zero), from which Redis
//! Cluster derives slots.
//!
//! # Why a custom implementation
//!
//! The function runs for every key. Byte-wise table lookups form a dependency chain that takes 100
//! cycles for a 16-byte key. This implementation uses slicing-by-16: it looks up sixteen bytes
//! independently in sixteen tables. Because the initial value is zero, leading zeros do not affect
//! the result, so a short first chunk is zero-extended to sixteen bytes and no byte-wise loop is
//! needed.

/// Bytes processed per step.
const STEP_BYTES: usize = 16;
const POLYNOMIAL: u16 = 0x1021;

/// `TABLES[n][byte]` is the contribution of `byte` to the CRC when `n` bytes follow it.
static TABLES: [[u16; 256]; STEP_BYTES] = tables();

const fn tables() -> [[u16; 256]; STEP_BYTES] {
    let mut tables = [[0; 256]; STEP_BYTES];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ POLYNOMIAL };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut trailing = 1;
    while trailing < STEP_BYTES {
        let mut byte = 0;
        while byte < 256 {
            let previous = tables[trailing - 1][byte];
            tables[trailing][byte] = previous << 8 ^ tables[0][(previous >> 8) as usize];
            byte += 1;
        }
        trailing += 1;
    }
    tables
}

/// Returns the CRC of `bytes`.
#[inline]
pub(super) fn crc16(bytes: &[u8]) -> u16 {
    if bytes.len() <= STEP_BYTES / 2 {
        return half_step(load_half(bytes));
    }
    if bytes.len() <= STEP_BYTES {
        return step(0, load(bytes));
    }
    let (first, rest) = bytes.split_at(bytes.len() % STEP_BYTES);
    let (steps, _) = rest.as_chunks::<STEP_BYTES>();
    let crc = step(0, load(first));
    steps.iter().fold(crc, |crc, bytes| step(crc, u128::from_be_bytes(*bytes)))
}

#[inline]
fn step(crc: u16, bytes: u128) -> u16 {
    let bytes = bytes ^ u128::from(crc) << (u128::BITS - u16::BITS);
    let bytes = bytes.to_le_bytes();
    (crc_of_four(bytes, 0) ^ crc_of_four(bytes, 4))
        ^ (crc_of_four(bytes, 8) ^ crc_of_four(bytes, 12))
}

/// Returns the CRC of up to eight bytes, which covers most hash tags.
#[inline]
fn half_step(bytes: u64) -> u16 {
    let bytes = bytes.to_le_bytes();
    crc_of_four(bytes, 0) ^ crc_of_four(bytes, 4)
}

/// Returns the contribution of four bytes, the last of which is followed by `at` bytes. Groups of
/// four are combined separately to avoid a dependency chain.
#[inline]
fn crc_of_four<const LEN: usize>(bytes: [u8; LEN], at: usize) -> u16 {
    let lookup = |at: usize| TABLES[at][usize::from(bytes[at])];
    (lookup(at) ^ lookup(at + 1)) ^ (lookup(at + 2) ^ lookup(at + 3))
}

/// Loads up to sixteen bytes as a big-endian integer. It reads a word from each end, possibly
/// overlapping, because copying a few bytes would cost more than the CRC.
#[inline]
fn load(bytes: &[u8]) -> u128 {
    match (bytes.first_chunk::<8>(), bytes.last_chunk::<8>()) {
        (Some(first), Some(last)) => {
            u128::from(u64::from_be_bytes(*first)) << ((bytes.len() - 8) * 8)
                | u128::from(u64::from_be_bytes(*last))
        }
        _ => u128::from(load_half(bytes)),
    }
}

/// Loads up to eight bytes as a big-endian integer in the same way.
#[inline]
fn load_half(bytes: &[u8]) -> u64 {
    match (bytes.first_chunk::<4>(), bytes.last_chunk::<4>()) {
        (Some(first), Some(last)) => {
            u64::from(u32::from_be_bytes(*first)) << ((bytes.len() - 4) * 8)
                | u64::from(u32::from_be_bytes(*last))
        }
        _ => bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn crc16_bitwise(bytes: &[u8]) -> u16 {
        let mut crc = 0_u16;
        for byte in bytes {
            crc ^= u16::from(*byte) << 8;
            for _ in 0..8 {
                crc = if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ POLYNOMIAL };
            }
        }
        crc
    }

    #[test]
    fn crc_matches_catalogue_check_value() {
        assert_eq!(crc16(b"123456789"), 0x31c3);
    }

    proptest! {
        #[test]
        fn sliced_crc_equals_the_bitwise_one(bytes: Vec<u8>) {
            prop_assert_eq!(crc16(&bytes), crc16_bitwise(&bytes));
        }
    }
}
