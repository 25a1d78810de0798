//! Derives the cluster key from a secret that the nodes share.
//!
//! Every node derives the same key pair and uses it to certify its own key, so no file has to be
//! created or copied. Anyone who connects to a node sees its certificate and can guess secrets
//! against it offline. The derivation therefore uses Argon2id (RFC 9106) with the minimum
//! parameters that OWASP recommends: 19 MiB and two passes, about 20 ms. A memorable secret can
//! still be brute-forced; a random one cannot.

use argon2::{Algorithm, Argon2, Params, Version};

use super::credentials::hash_name;
use super::key::Identity;
use super::public_key::KEY_BYTES;

const CONTEXT: &str = "gridkv 1 salt of a cluster's secret";
const MEMORY_KIB: u32 = 19 << 10;
const PASS_COUNT: u32 = 2;
const LANE_COUNT: u32 = 1;

/// Derives the key pair of the cluster with this name and `secret`. Takes about 20 ms and 19 MiB of
/// memory.
#[must_use]
pub fn cluster_key(secret: &str, cluster: &str) -> Identity {
    let mut salt = blake3::Hasher::new_derive_key(CONTEXT);
    hash_name(&mut salt, cluster);
    let params = Params::new(MEMORY_KIB, PASS_COUNT, LANE_COUNT, Some(KEY_BYTES))
        .expect("the parameters are within RFC 9106's bounds");
    let mut key = [0; KEY_BYTES];
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(secret.as_bytes(), salt.finalize().as_bytes(), &mut key)
        .expect("the secret, salt and key lengths are within Argon2's bounds");
    Identity::from_secret(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected key is fixed, because all releases must derive the same key.
    #[test]
    fn cluster_key_depends_on_secret_and_name() {
        let key = |secret, cluster| cluster_key(secret, cluster).public().to_string();
        let blue = key("correct horse", "blue");
        assert_eq!(blue, key("correct horse", "blue"));
        assert_ne!(blue, key("correct horse", "red"));
        assert_ne!(blue, key("correct horsf", "blue"));
        assert_eq!(blue, "79a1c95789a7927879eec008c82976e4d7ee0f110cf6a63b81acf74ed8b7c3b7");
    }
}
