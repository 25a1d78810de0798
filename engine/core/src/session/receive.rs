//! Joins received bytes with a session's buffered input.

use gridkv_storage::{ReceivePool, SHARED_VALUE_BYTES_MIN};

use super::{Host, Input, Pause, Session};

/// Space in a large buffer for the arguments after the value, such as `PX 60000 NX`.
const TRAILING_BYTES: usize = 96;

/// A client can announce a value without sending it, so it gets a large buffer only after it has
/// sent a proportional amount of data.
const RESERVED_PER_RECEIVED_BYTE: usize = 8;

impl<H: Host> Session<H> {
    /// Serves the buffered input followed by `bytes`, and buffers what remains.
    pub fn receive(&mut self, host: &mut H, mut bytes: &[u8], pool: &mut ReceivePool) -> Pause {
        self.received_bytes = self.received_bytes.saturating_add(bytes.len());
        loop {
            let pause = if self.input.is_empty() {
                let (consumed, pause) = self.advance(host, bytes);
                if consumed == bytes.len() {
                    return pause;
                }
                self.input = Input::Growing(std::mem::take(&mut bytes)[consumed..].to_vec());
                pause
            } else {
                bytes = &bytes[self.input.append(bytes, self.parser.expected_len())..];
                self.serve_buffered(host)
            };
            self.prepare_large_value(host, pool);
            if bytes.is_empty() {
                return pause;
            }
        }
    }

    /// Serves the buffered input.
    pub fn serve_buffered(&mut self, host: &mut H) -> Pause {
        let (input, mut pause) = (std::mem::take(&mut self.input), None);
        let may_share = input.len() >= self.parser.announced_len();
        self.input = input.serve(may_share, |input, shared| {
            if shared.is_some() {
                host.core_mut().offer(shared.as_ref());
            }
            let (consumed, reason) = self.advance(host, input);
            pause = Some(reason);
            if shared.is_some() {
                host.core_mut().offer(None);
            }
            consumed
        });
        pause.expect("the input has been served")
    }

    /// Moves a request whose first large value has begun to arrive into a buffer of its final size.
    /// `input_limit` also bounds the total capacity of these buffers.
    pub fn prepare_large_value(&mut self, host: &H, pool: &mut ReceivePool) {
        let Input::Growing(input) = &self.input else { return };
        let end = self.parser.announced_len();
        if end < SHARED_VALUE_BYTES_MIN || input.is_empty() || input.len() > end / 2 {
            return;
        }
        let Some((_, value_len, _)) = self.parser.pending_argument(input) else { return };
        let (value_offset, capacity) = (end - value_len - "\r\n".len(), end + TRAILING_BYTES);
        if value_len >= SHARED_VALUE_BYTES_MIN
            && value_offset < SHARED_VALUE_BYTES_MIN
            && end / RESERVED_PER_RECEIVED_BYTE <= self.received_bytes
            && pool.filling_bytes() + capacity <= host.settings().input_limit
        {
            let mut large = Input::Large(pool.allocate(capacity, value_offset));
            large.append(input, end);
            self.input = large;
        }
    }
}
