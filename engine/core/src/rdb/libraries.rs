//! The payload of `FUNCTION DUMP` and `FUNCTION RESTORE`.
//!
//! ```text
//!   | 245 | string | 245 | string | ... | version, 2 | CRC-64, 8 |
//! ```

use super::writer::write_string;
use super::{Decoder, Dialect, OPCODE_FUNCTION, RestoreError, payload_checksum};

/// The version of Redis 7.0, which introduced functions. Later versions of both servers accept it.
const VERSION: u16 = 10;

/// Returns the payload for these libraries.
pub fn dump_libraries(libraries: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut out = Vec::new();
    for library in libraries {
        out.push(OPCODE_FUNCTION);
        write_string(&mut out, library.as_ref());
    }
    out.extend(VERSION.to_le_bytes());
    out.extend(payload_checksum(&out).to_le_bytes());
    out
}

/// Returns the libraries in a payload of any version. Redis 8 may write zero instead of a checksum.
///
/// # Errors
///
/// Fails if the payload is invalid, or if it expands to more than about `bytes_max`.
pub fn restore_libraries(payload: &[u8], bytes_max: usize) -> Result<Vec<Vec<u8>>, RestoreError> {
    let (body, checksum) = payload.split_last_chunk::<8>().ok_or(RestoreError::Corrupt)?;
    let (items, _) = body.split_last_chunk::<2>().ok_or(RestoreError::Corrupt)?;
    if ![0, payload_checksum(body)].contains(&u64::from_le_bytes(*checksum)) {
        return Err(RestoreError::Corrupt);
    }
    let (mut input, mut libraries) = (Decoder::new(items, Dialect::Redis), Vec::new());
    input.decompressed_bytes_left = bytes_max as u64;
    let mut bytes = 0;
    while !input.input.is_empty() {
        let library = input.byte().ok().filter(|it| *it == OPCODE_FUNCTION);
        let library = library.and_then(|_| input.string().ok()).ok_or(RestoreError::Malformed)?;
        bytes += library.len() + size_of::<Vec<u8>>();
        if bytes > bytes_max {
            return Err(RestoreError::TooLong);
        }
        libraries.push(library);
    }
    Ok(libraries)
}
