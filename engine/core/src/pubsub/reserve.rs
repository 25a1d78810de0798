//! Admission to a congested queue: a reserve of space for channels with little traffic.
//!
//! Dropping every message that arrives at a full queue would penalize the channels that did not
//! fill it. During congestion, each channel may therefore still add a small quota, and only its
//! messages beyond that are dropped.

use std::collections::BTreeMap;

use super::{Topic, TopicKind};
use crate::account::ENTRY_BYTES;

/// One channel may use this fraction of the reserve.
const QUOTA_DIVISOR: usize = 8;

/// The bytes that each channel has added since the congestion began.
#[derive(Debug, Default)]
pub(super) struct Reserve {
    by_channel: BTreeMap<Topic, usize>,
    bytes: usize,
}

impl Reserve {
    /// Ends the congestion.
    pub(super) fn reset(&mut self) {
        if self.bytes > 0 {
            *self = Self::default();
        }
    }

    /// Charges a message to its channel. Returns false if it does not fit, and must be dropped.
    pub(super) fn admit(
        &mut self,
        (kind, channel): (TopicKind, &[u8]),
        payload_bytes: usize,
        bytes_max: usize,
    ) -> bool {
        let topic = Topic { kind, name: channel.to_vec() };
        let bytes = ENTRY_BYTES + channel.len() + payload_bytes;
        let channel_bytes = self.by_channel.get(&topic).unwrap_or(&0) + bytes;
        let fits = channel_bytes <= bytes_max / QUOTA_DIVISOR && self.bytes + bytes <= bytes_max;
        if fits {
            self.by_channel.insert(topic, channel_bytes);
            self.bytes += bytes;
        }
        fits
    }
}
