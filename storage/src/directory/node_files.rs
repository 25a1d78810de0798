//! Records in the manifest the files that belong to no shard, so that their loss is noticed.
//!
//! The function libraries and a member's key are identified by their digests. The restored users only must not be empty, because
//! an operator may edit them.
//!
//! # Invariants
//!
//! - While a file is being replaced, the manifest admits both of its versions, so a crash is not taken for a loss.
//! - A file that appears where none was recorded is not a loss.

use std::io::ErrorKind;
use std::sync::PoisonError;

use gridkv_cluster::TokenKey;
use xxhash_rust::xxh3::xxh3_64;

use super::manifest::{Hex, NodeFiles};
use super::{
    Directory, DirectoryError, FUNCTIONS, IDENTITY_KEY, KeptFiles, RESTORED_USERS, TOPOLOGY, io,
};

impl Directory {
    /// Verifies that the function libraries and the restored users are those of the last run. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::FileLost`] for the first file that is missing, damaged or replaced.
    pub fn verify_node_files(&self) -> Result<(), DirectoryError> {
        let (recorded, found) = (self.node_files(), self.find_node_files()?);
        let lost = |name| Err(DirectoryError::FileLost { path: self.path.join(name) });
        if recorded.has_users && !found.has_users {
            return lost(RESTORED_USERS);
        }
        let is_known = found.functions.iter().any(|it| recorded.functions.contains(it));
        if is_known || recorded.functions.is_empty() { Ok(()) } else { lost(FUNCTIONS) }
    }

    /// Verifies that a member still has its key and a topology. Without them, it would break the promises that it has
    /// made to its peers, or found a new cluster without its users. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::MembershipLost`] for the first file that is missing or has changed.
    pub fn verify_membership(&self) -> Result<(), DirectoryError> {
        let recorded = self.node_files().member;
        if recorded.is_none() || (self.has_topology() && recorded == self.find_key()?) {
            return Ok(());
        }
        let name = if self.has_topology() { IDENTITY_KEY } else { TOPOLOGY };
        Err(DirectoryError::MembershipLost { path: self.path.join(name) })
    }

    /// Returns true if the directory belongs to a cluster, even if its topology has been lost.
    pub fn is_member(&self) -> bool {
        self.node_files().member.is_some() || self.has_topology()
    }

    fn has_topology(&self) -> bool {
        self.path.join(TOPOLOGY).exists()
    }

    /// Durably records that the node has become a member, if it has, and the token secret of its cluster. The
    /// record is permanent. `secret_in` decodes the file of the topology. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] if the key cannot be read, or the manifest cannot be replaced.
    pub fn record_membership(
        &self,
        secret_in: impl FnOnce(&[u8]) -> Option<[u8; TokenKey::BYTES]>,
    ) -> Result<(), DirectoryError> {
        let _writer = self.node_files_writer.lock();
        let files = self.node_files();
        if files.member.is_some() {
            return Ok(());
        }
        // Its spare file may be overwritten during the read, which the checksum reveals.
        let persisted = std::fs::read(self.path.join(TOPOLOGY)).unwrap_or_default();
        let Some(secret) = secret_in(&persisted) else { return Ok(()) };
        self.cluster_secret.get_or_init(|| secret);
        self.write_node_files(NodeFiles { member: self.find_key()?, ..files })
    }

    /// Returns the files that the node restores if they are removed while it runs.
    pub const fn kept_files(&self) -> &KeptFiles {
        &self.kept_files
    }

    /// Verifies that the restored users have not been removed. Reads no file, but blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError::FileLost`]
    pub fn verify_restored_users(&self) -> Result<(), DirectoryError> {
        let path = self.path.join(RESTORED_USERS);
        if self.node_files().has_users && matches!(path.try_exists(), Ok(false)) {
            return Err(DirectoryError::FileLost { path });
        }
        Ok(())
    }

    /// Durably records those files as they are now. Blocks on disk I/O.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`] if a file cannot be read, or the manifest cannot be replaced.
    pub fn record_node_files(&self) -> Result<(), DirectoryError> {
        let _writer = self.node_files_writer.lock();
        self.write_node_files(self.find_node_files()?)
    }

    /// Durably replaces the file [`FUNCTIONS`], with up to three syncs of small files.
    ///
    /// # Errors
    ///
    /// [`DirectoryError`]; the file then has either its old or its new version.
    pub fn replace_functions(&self, bytes: &[u8]) -> Result<(), DirectoryError> {
        let _writer = self.node_files_writer.lock();
        let (mut files, digest) = (self.node_files(), Hex(xxh3_64(bytes)));
        if !files.functions.is_empty() {
            files.functions.push(digest);
            self.write_node_files(files.clone())?;
        }
        let path = self.path.join(FUNCTIONS);
        self.kept_files.replace(FUNCTIONS, bytes).map_err(io("write", &path))?;
        self.write_node_files(NodeFiles { functions: vec![digest], ..files })
    }

    pub(super) fn node_files(&self) -> NodeFiles {
        self.node_files.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn write_node_files(&self, files: NodeFiles) -> Result<(), DirectoryError> {
        self.update_manifest(|index| self.lineage(index).latest(), Some(files))
    }

    fn find_node_files(&self) -> Result<NodeFiles, DirectoryError> {
        let [functions, users] = [FUNCTIONS, RESTORED_USERS].map(|name| self.path.join(name));
        let functions = match std::fs::read(&functions) {
            Ok(bytes) => vec![Hex(xxh3_64(&bytes))],
            Err(reason) if reason.kind() == ErrorKind::NotFound => Vec::new(),
            Err(reason) => return Err(io("read", &functions)(reason)),
        };
        let has_users = match std::fs::metadata(&users) {
            Ok(metadata) => metadata.len() > 0,
            Err(reason) if reason.kind() == ErrorKind::NotFound => false,
            Err(reason) => return Err(io("stat", &users)(reason)),
        };
        Ok(NodeFiles { functions, has_users, member: self.node_files().member })
    }

    /// Returns the digest of the node's key, if it has one.
    fn find_key(&self) -> Result<Option<Hex>, DirectoryError> {
        let key = self.path.join(IDENTITY_KEY);
        match std::fs::read(&key) {
            Ok(bytes) => Ok(Some(Hex(xxh3_64(bytes.trim_ascii())))),
            Err(reason) if reason.kind() == ErrorKind::NotFound => Ok(None),
            Err(reason) => Err(io("read", &key)(reason)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::directory::DirectorySettings;

    #[test]
    fn lost_node_files_are_reported_until_recorded() {
        let root = tempfile::tempdir().unwrap();
        let settings =
            DirectorySettings { shard_count: 1, segment_bytes: 1 << 20, token_secret: [1; 16] };
        let open = || Directory::open_or_create(root.path(), &settings).unwrap();
        let is_lost = || matches!(open().verify_node_files(), Err(DirectoryError::FileLost { .. }));
        let [functions, users] = [FUNCTIONS, RESTORED_USERS].map(|name| root.path().join(name));
        open().replace_functions(b"old").unwrap();
        fs::write(&users, "restored").unwrap();
        assert!(!is_lost());
        open().record_node_files().unwrap();
        open().replace_functions(b"new").unwrap();
        fs::write(&users, "edited").unwrap();
        assert!(!is_lost());
        let faults: [&dyn Fn() -> _; 3] =
            [&|| fs::write(&functions, "old"), &|| fs::remove_file(&functions), &|| {
                fs::remove_file(&users)
            }];
        for fault in faults {
            fault().unwrap();
            assert!(is_lost());
            open().record_node_files().unwrap();
            assert!(!is_lost());
        }
        fs::write(&users, "restored").unwrap();
        open().record_node_files().unwrap();
        open().reshard::<DirectoryError>(2, |_, _| Ok(())).unwrap().unwrap();
        fs::write(&users, "").unwrap();
        assert!(is_lost());
    }

    #[test]
    fn interrupted_replacement_is_no_loss() {
        let root = tempfile::tempdir().unwrap();
        let settings =
            DirectorySettings { shard_count: 1, segment_bytes: 1 << 20, token_secret: [1; 16] };
        let open = || Directory::open_or_create(root.path(), &settings).unwrap();
        open().replace_functions(b"old").unwrap();
        fs::create_dir(root.path().join("functions.tmp")).unwrap();
        assert!(open().replace_functions(b"new").is_err());
        for version in ["old", "new"] {
            fs::write(root.path().join(FUNCTIONS), version).unwrap();
            open().verify_node_files().unwrap();
        }
    }
}
