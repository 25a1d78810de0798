//! CRC-16/XMODEM (polynomial 0x1021, not reflected, initial and final value zero), from which Redis
//! Cluster derives slots.
//!
//! # Why a custom implementation
//!
//! The function runs for every key. Byte-wise table lookups form a dependency chain that takes 100
//! cycles for a 16-byte key. This implementation uses slicing-by-16: it looks up sixteen bytes
//! independently in sixteen tables. The remaining bytes take at most four shorter steps.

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
#[inline(always)]
pub(super) fn crc16(bytes: &[u8]) -> u16 {
    let (steps, rest) = bytes.as_chunks::<STEP_BYTES>();
    let crc = steps.iter().fold(0, step);
    if rest.is_empty() {
        return crc;
    }
    let (crc, rest) = optional_step::<8>(crc, rest);
    let (crc, rest) = optional_step::<4>(crc, rest);
    let (crc, rest) = optional_step::<2>(crc, rest);
    rest.first().map_or(crc, |byte| crc << 8 ^ TABLES[0][usize::from(byte ^ (crc >> 8) as u8)])
}

/// Returns the two bytes whose CRC is `crc`, by running the shift register backwards.
pub(super) fn preimage(crc: u16) -> [u8; 2] {
    let unshift =
        |crc: u16, _| if crc & 1 == 0 { crc >> 1 } else { (crc ^ POLYNOMIAL) >> 1 | 0x8000 };
    (0..u16::BITS).fold(crc, unshift).to_be_bytes()
}

/// Adds the next `LEN` bytes to the CRC, if there are as many. Returns the CRC and the rest.
#[inline(always)]
fn optional_step<const LEN: usize>(crc: u16, bytes: &[u8]) -> (u16, &[u8]) {
    match bytes.split_first_chunk::<LEN>() {
        Some((chunk, rest)) => (step(crc, chunk), rest),
        None => (crc, bytes),
    }
}

/// Adds 2 to 16 bytes to the CRC.
#[inline(always)]
fn step<const LEN: usize>(crc: u16, bytes: &[u8; LEN]) -> u16 {
    let lookup = |at: usize, byte: u8| TABLES[LEN - 1 - at][usize::from(byte)];
    let rest = (2..LEN).fold(0, |sum, at| sum ^ lookup(at, bytes[at]));
    let [high, low] = crc.to_be_bytes();
    rest ^ lookup(0, bytes[0] ^ high) ^ lookup(1, bytes[1] ^ low)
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
