//! The keys that a node uses to compute tokens.
//!
//! A standalone node uses the key of its data directory. A cluster member uses the key of the
//! topology, which is stored with the data. The key is therefore known before a store is opened,
//! except on a joining node: that node uses its own key and serves no data until it receives the
//! topology, and then switches once.

use std::sync::OnceLock;

use gridkv_cluster::TokenKey;

pub(crate) struct TokenKeys {
    initial: TokenKey,
    joined: OnceLock<TokenKey>,
}

impl TokenKeys {
    pub(crate) const fn new(initial: TokenKey) -> Self {
        Self { initial, joined: OnceLock::new() }
    }

    #[inline]
    pub(crate) fn current(&self) -> &TokenKey {
        self.joined.get().unwrap_or(&self.initial)
    }
}

#[cfg(feature = "node")]
impl TokenKeys {
    /// Sets the key of the cluster that the node has joined.
    pub(crate) fn join(&self, key: &TokenKey) {
        if *key != self.initial {
            let joined = self.joined.get_or_init(|| key.clone());
            assert!(joined == key, "a node joins only one cluster in its lifetime");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_switches_to_a_different_key_once() {
        let (one, other) = (TokenKey::new([1; 16]), TokenKey::new([2; 16]));
        let keys = TokenKeys::new(one.clone());
        keys.join(&one);
        assert_eq!(*keys.current(), one);
        keys.join(&other);
        keys.join(&other);
        assert_eq!(*keys.current(), other);
    }
}
