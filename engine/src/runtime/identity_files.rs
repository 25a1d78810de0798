//! A node's identity on disk.
//!
//! ```text
//! DIR/identity.key    the secret key: 64 hexadecimal digits and a line feed; mode 0600
//! DIR/identity.cert   the certificate signed by the cluster key, on one line; not secret
//! DIR/identity.*.tmp  a file being written, named after the process ID
//! ```
//!
//! Files appear atomically: each is written and synced under a temporary name first. A key is never
//! replaced, because a node that loses its key becomes a different node.
//!
//! A cluster key file has the same format as a node key file and can be stored anywhere.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Read as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use gridkv_cluster::identity::{Certificate, Identity, KEY_BYTES, hex};
use gridkv_storage::atomic_file::{Access, AtomicFile, FileError, parent_of, sync_parent};
use gridkv_storage::directory::IDENTITY_KEY;
use rustix::rand::{GetRandomFlags, getrandom};

const CERTIFICATE_FILE: &str = "identity.cert";
/// Maximum size of a valid file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 10;
const SECRET_MODE: u32 = 0o600;
const PUBLIC_MODE: u32 = 0o644;
const DIRECTORY_MODE: u32 = 0o700;

/// An identity could not be read or created. Existing files are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The operating system returned an error.
    #[error("cannot {action} {}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A key already exists.
    #[error("{} already exists; a key is never overwritten", path.display())]
    Exists {
        /// The key file.
        path: PathBuf,
    },
    /// The file does not contain a key.
    #[error("{} is not a secret key: expected 64 hexadecimal digits", path.display())]
    NotAKey {
        /// The file.
        path: PathBuf,
    },
    /// The file does not contain a certificate.
    #[error("{} is not a certificate; create a new one with `gridkv keygen`", path.display())]
    NotACertificate {
        /// The file.
        path: PathBuf,
    },
    /// The operating system did not provide random bytes.
    #[error("cannot get random bytes for a key")]
    Random(#[source] io::Error),
}

/// Returns a function that adds the operation and path to an I/O error.
fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    move |source| IdentityError::Io { action, path: path.to_owned(), source }
}

fn file_error(FileError { action, path, source }: FileError) -> IdentityError {
    IdentityError::Io { action, path, source }
}

/// Returns the path of the secret key in a data directory.
pub fn key_path(directory: &Path) -> PathBuf {
    directory.join(IDENTITY_KEY)
}

/// Returns the path of the certificate in a data directory.
pub fn certificate_path(directory: &Path) -> PathBuf {
    directory.join(CERTIFICATE_FILE)
}

/// Returns the initial store ID of the data directory with this ID. The store ID changes when the
/// store loses data.
pub fn initial_store_id(directory_id: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(directory_id.as_bytes())
}

/// Loads the identity of a data directory, creating it if missing. If two processes create one
/// concurrently, both get the one that was created first.
pub fn load_or_create(directory: &Path) -> Result<Identity, IdentityError> {
    let path = key_path(directory);
    if let Some(identity) = load_key(&path)? {
        return Ok(identity);
    }
    match create_key(&path) {
        Err(IdentityError::Exists { .. }) => {
            load_key(&path)?.ok_or_else(|| io_error("read", &path)(ErrorKind::NotFound.into()))
        }
        result => result,
    }
}

/// Loads a key pair from its secret key file. Returns `None` if the file does not exist.
pub fn load_key(path: &Path) -> Result<Option<Identity>, IdentityError> {
    let Some(text) = read_optional(path)? else { return Ok(None) };
    let secret = hex::decode::<KEY_BYTES>(text.trim());
    let secret = secret.ok_or_else(|| IdentityError::NotAKey { path: path.to_owned() })?;
    Ok(Some(Identity::from_secret(secret)))
}

/// Generates a key pair and writes its secret to `path`. Creates the parent directory if missing.
/// Fails with [`IdentityError::Exists`] instead of overwriting a file.
pub fn create_key(path: &Path) -> Result<Identity, IdentityError> {
    let identity = Identity::from_secret(random_secret()?);
    create_private_dir(parent_of(path))?;
    let text = format!("{}\n", hex::encode(identity.secret()));
    match write_temporary(path, &text, SECRET_MODE).map_err(file_error)?.commit_new() {
        Err(error) if error.source.kind() == ErrorKind::AlreadyExists => {
            Err(IdentityError::Exists { path: path.to_owned() })
        }
        committed => committed.map(|()| identity).map_err(file_error),
    }
}

/// Loads the certificate of a data directory, if it has one.
pub fn load_certificate(directory: &Path) -> Result<Option<Certificate>, IdentityError> {
    let path = certificate_path(directory);
    let Some(text) = read_optional(&path)? else { return Ok(None) };
    text.parse().map(Some).map_err(|_| IdentityError::NotACertificate { path })
}

/// Writes a certificate to a data directory, replacing any existing one.
pub fn store_certificate(directory: &Path, certificate: &Certificate) -> Result<(), IdentityError> {
    let path = certificate_path(directory);
    let written = write_temporary(&path, &format!("{certificate}\n"), PUBLIC_MODE);
    written.and_then(AtomicFile::commit).map_err(file_error)
}

/// Reads the first KiB of a file of shared cluster secrets. Fails unless it is an existing regular
/// file, because reading a pipe could block forever.
pub fn load_secret(path: &Path) -> Result<String, IdentityError> {
    if std::fs::metadata(path).is_ok_and(|it| !it.is_file()) {
        return Err(io_error("read", path)(io::Error::other("it is not a regular file")));
    }
    read_optional(path)?.ok_or_else(|| io_error("read", path)(rustix::io::Errno::NOENT.into()))
}

fn random_secret() -> Result<[u8; KEY_BYTES], IdentityError> {
    let mut secret = [0; KEY_BYTES];
    let filled = rustix::io::retry_on_intr(|| getrandom(&mut secret, GetRandomFlags::empty()));
    let filled_bytes = filled.map_err(|error| IdentityError::Random(error.into()))?;
    assert_eq!(filled_bytes, KEY_BYTES, "getrandom fills requests of up to 256 bytes completely");
    Ok(secret)
}

/// Reads a file as text. Returns `None` if it does not exist.
fn read_optional(path: &Path) -> Result<Option<String>, IdentityError> {
    let mut bytes = Vec::new();
    match File::open(path).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
        Ok(_) => Ok(Some(String::from_utf8_lossy_owned(bytes))),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error("read", path)(error)),
    }
}

/// Writes `text` to a temporary file next to `path`.
fn write_temporary(path: &Path, text: &str, mode: u32) -> Result<AtomicFile, FileError> {
    let suffix = format!(".{}.tmp", std::process::id());
    AtomicFile::create(path, &suffix, Access::Mode(mode))?.write(text.as_bytes())
}

fn create_private_dir(path: &Path) -> Result<(), IdentityError> {
    if path.is_dir() {
        return Ok(());
    }
    let result = DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(path);
    result.map_err(io_error("create", path))?;
    sync_parent(path).map_err(file_error)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn file_names(directory: &Path) -> Vec<String> {
        let entries = std::fs::read_dir(directory).unwrap();
        let mut names: Vec<_> =
            entries.map(|it| it.unwrap().file_name().into_string().unwrap()).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn identity_is_created_once_and_persists() {
        let temp_dir = tempfile::tempdir().unwrap();
        let directory = temp_dir.path().join("new").join("data");
        let identity = load_or_create(&directory).unwrap();
        assert_eq!(load_or_create(&directory).unwrap().id(), identity.id());
        assert_eq!(file_names(&directory), [IDENTITY_KEY]);
        let mode = std::fs::metadata(key_path(&directory)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, SECRET_MODE);
        let again = create_key(&key_path(&directory)).unwrap_err();
        assert_matches!(again, IdentityError::Exists { .. }, "{again}");
        assert_eq!(file_names(&directory), [IDENTITY_KEY]);
        assert_eq!(load_or_create(&directory).unwrap().id(), identity.id());
        let other = load_or_create(temp_dir.path()).unwrap();
        assert_ne!(other.id(), identity.id());
    }

    #[test]
    fn certificate_is_replaced() {
        let temp_dir = tempfile::tempdir().unwrap();
        assert_eq!(load_certificate(temp_dir.path()).unwrap(), None);
        let (key, node) = (Identity::from_secret([1; 32]), Identity::from_secret([2; 32]).public());
        for cluster in ["blue", "red"] {
            let certificate = Certificate::issue(&key, node, cluster);
            store_certificate(temp_dir.path(), &certificate).unwrap();
            assert_eq!(load_certificate(temp_dir.path()).unwrap(), Some(certificate));
        }
        assert_eq!(file_names(temp_dir.path()), [CERTIFICATE_FILE]);
    }

    #[test]
    fn invalid_files_are_rejected_and_left_intact() {
        let temp_dir = tempfile::tempdir().unwrap();
        for text in ["", "abc", &"0".repeat(63), &"g".repeat(64)] {
            std::fs::write(key_path(temp_dir.path()), text).unwrap();
            let error = load_or_create(temp_dir.path()).unwrap_err();
            assert_matches!(error, IdentityError::NotAKey { .. }, "{error}");
            assert_eq!(std::fs::read_to_string(key_path(temp_dir.path())).unwrap(), text);
            std::fs::write(certificate_path(temp_dir.path()), text).unwrap();
            let error = load_certificate(temp_dir.path()).unwrap_err();
            assert_matches!(error, IdentityError::NotACertificate { .. }, "{error}");
        }
    }

    #[test]
    fn leftovers_of_interrupted_attempts_are_harmless() {
        let temp_dir = tempfile::tempdir().unwrap();
        let leftover = format!("{IDENTITY_KEY}.{}.tmp", std::process::id());
        std::fs::write(temp_dir.path().join(leftover), "half").unwrap();
        load_or_create(temp_dir.path()).unwrap();
        assert_eq!(file_names(temp_dir.path()), [IDENTITY_KEY]);
    }
}
