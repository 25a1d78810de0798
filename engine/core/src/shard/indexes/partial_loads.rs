//! Finds the long strings that keep being loaded from disk for a small part, so that the sweep can move them into
//! pages. One such read says little: a string in pages takes more reads from disk when it is needed as a whole.

use gridkv_cluster::Token;

use crate::shard::Key;

/// This many loads cost about as much as the move.
const LOAD_COUNT_MIN: u8 = 4;
/// The number of keys whose loads are counted. A key replaces another with the same index.
const KEY_COUNT: usize = 4_096;

#[derive(Default)]
pub(crate) struct PartialLoads {
    counts: Vec<(Token, u8)>,
    /// The last string that has been loaded often enough.
    pub(crate) candidate: Option<Vec<u8>>,
}

impl PartialLoads {
    pub(crate) fn record(&mut self, key: Key<'_>) {
        self.counts.resize(KEY_COUNT, (Token::MIN, 0));
        let index = usize::try_from(key.token.0 % KEY_COUNT as u64).unwrap_or(0);
        let (token, count) = &mut self.counts[index];
        *count = if *token == key.token { *count + 1 } else { 1 };
        *token = key.token;
        if *count == LOAD_COUNT_MIN {
            (*count, self.candidate) = (0, Some(key.bytes.to_vec()));
        }
    }
}
