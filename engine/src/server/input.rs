//! Buffers connection input that cannot be served immediately, usually a partially received
//! request.

/// Spare capacity after a large request for the start of the next one, which may arrive with its
/// end.
const SLACK_BYTES: usize = 64 << 10;

/// mimalloc keeps separate pages, of up to 4 MiB, for each size class up to this size.
const SIZE_CLASS_BYTES_MAX: usize = 512 << 10;

/// Appends to a request whose total length will be at least `announced_len` bytes.
///
/// Each reallocation copies all data received so far. Doubling would copy a large request once or
/// twice over, so the capacity grows fourfold, in steps chosen to end at the request's length.
/// Announcing a large request therefore reserves no more than the next step. The first steps are
/// powers of four, so that requests of all lengths share few allocator size classes.
pub(super) fn append(input: &mut Vec<u8>, bytes: &[u8], announced_len: usize) {
    let len = input.len() + bytes.len();
    if len > input.capacity() && announced_len.max(len) > SLACK_BYTES {
        // The next power of four.
        let mut capacity = 1 << len.next_power_of_two().ilog2().next_multiple_of(2);
        if capacity > SIZE_CLASS_BYTES_MAX {
            capacity = announced_len.max(len) + SLACK_BYTES;
            while capacity / 4 >= len.max(SIZE_CLASS_BYTES_MAX + 1) {
                capacity /= 4;
            }
        }
        input.reserve(capacity - input.len());
    }
    input.extend_from_slice(bytes);
}

/// Returns the bytes from `consumed` on. Does not keep the capacity of a large request for the
/// start of the next one, because only the length counts towards `input_limit`.
pub(super) fn discard_prefix(mut input: Vec<u8>, consumed: usize) -> Vec<u8> {
    let rest = &input[consumed..];
    if consumed > 0 && rest.len() < input.capacity() / 4 {
        return rest.to_vec();
    }
    input.drain(..consumed);
    input
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: [u8; 16 << 10] = [0; _];

    /// Returns the number of bytes copied while `len` bytes arrive.
    fn copied_bytes(len: usize, announced_len: impl Fn(usize) -> usize) -> usize {
        let (mut input, mut copied) = (CHUNK.to_vec(), 0);
        while input.len() < len {
            let (previous_len, reserved) = (input.len(), input.capacity());
            append(&mut input, &CHUNK, announced_len(previous_len));
            copied += if input.capacity() == reserved { 0 } else { previous_len };
            assert!(input.capacity() <= 8 * input.len(), "capacity grows with the input");
            input = discard_prefix(input, 0);
        }
        copied
    }

    #[test]
    fn long_value_is_mostly_copied_once() {
        for len in [(1 << 20) + 40, 3 << 20, (16 << 20) + 40] {
            assert!(copied_bytes(len, |_| len) < len * 2 / 5, "{len}");
        }
    }

    #[test]
    fn many_long_values_cost_linear_time() {
        let end_of_value = |at: usize| (at + 1).next_multiple_of(100_000);
        assert!(copied_bytes(16 << 20, end_of_value) < 32 << 20);
    }
}
