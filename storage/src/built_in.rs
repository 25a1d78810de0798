//! Registers the backends that are compiled in, and dispatches to them by name.

use gridkv_cluster::registry::Component;

use crate::backend::{Eviction, Options, Storage};
use crate::directory::{Directory, DirectoryError};
use crate::registry::{Backend, Registry, Retention};

/// Verifies that the `files` of each shard, which the `backend` has closed for a snapshot, are complete.
/// Blocks on disk I/O.
///
/// # Errors
///
/// [`DirectoryError`] if one has been truncated, or cannot be read.
#[cfg_attr(not(feature = "file"), expect(unused_variables, reason = "only `file` can verify them"))]
pub fn verify_snapshot_files(
    backend: &str,
    directory: &Directory,
    files: &[Vec<String>],
) -> Result<(), DirectoryError> {
    #[cfg(feature = "file")]
    if backend == "file" {
        return crate::file::verify_segment_sizes(directory, files);
    }
    Ok(())
}

impl Component for Backend {
    const KIND: &str = "storage backend";

    #[cfg_attr(
        not(any(feature = "memory", feature = "file", feature = "lsm")),
        expect(unused_variables, reason = "no backend is registered if all features are disabled")
    )]
    fn register_built_in(registry: &mut Registry) {
        #[cfg(feature = "memory")]
        for (name, retention) in [("memory", Retention::Process), ("cache", Retention::Cache)] {
            let open = move |options: &Options| {
                let mut options = options.clone();
                if retention == Retention::Cache && options.eviction == Eviction::Refuse {
                    options.eviction = Eviction::Lfu;
                }
                Ok(Box::new(crate::memory::MemoryStorage::new(&options)) as Box<dyn Storage>)
            };
            registry.register(name, Self::new(retention, open));
        }
        #[cfg(feature = "file")]
        registry.register("file", Self::new(Retention::Disk, crate::file::open_backend));
        #[cfg(feature = "lsm")]
        registry.register("lsm", crate::lsm::backend());
    }
}
