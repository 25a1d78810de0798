//! Restores the users and function libraries of snapshots.
//!
//! They are written in the forms that a standalone node reads, and that a member adopts. The member
//! of a plan also gets the changes that the old cluster had made, with their versions, so that they
//! override its configuration as they did there. The default user is excluded from those, because
//! the configured password must apply to it.

use std::ffi::OsString;

use gridkv_cluster::catalog::{Catalog, Entry, Kind};
use gridkv_core::acl::DEFAULT_USER;
use gridkv_core::rdb::dump_libraries;
use gridkv_storage::directory::{FUNCTIONS, MEMBER_CATALOG, RESTORED_USERS, SnapshotFiles};

use super::sources::{Selection, Source};

/// The name and the contents of a file in the new directory.
pub(super) type NewFile = (OsString, Vec<u8>);

/// Merges the catalogs of snapshots. Fails if all are damaged, unless partial data is allowed.
pub(super) fn merge(snapshots: &[Source], selection: &Selection<'_>) -> Result<Catalog, String> {
    let (mut catalog, mut problems, mut has_intact) = (Catalog::default(), Vec::new(), false);
    for source in snapshots.iter().filter(|it| it.info.has_catalog) {
        let bytes = std::fs::read(source.directory.path().join(SnapshotFiles::CATALOG));
        if let Some(entries) = bytes.ok().and_then(|it| Catalog::decode_users(&it)) {
            catalog.merge(entries);
            has_intact = true;
        } else {
            problems.push(format!("the users and functions of {} are unreadable", source.label));
        }
    }
    if let Some(problem) = problems.first().filter(|_| !has_intact && !selection.allows_partial) {
        return Err(format!("{problem}; restore only the keys with --partial"));
    }
    problems.iter().for_each(|it| (selection.warn)(it));
    Ok(catalog)
}

/// Returns the names and definitions of a kind, without the deleted ones.
pub(super) fn definitions(catalog: &Catalog, kind: Kind) -> impl Iterator<Item = (&str, &[u8])> {
    catalog.all(kind).filter_map(|it| Some((it.name.as_str(), it.value.as_deref()?)))
}

/// Returns the files from which any node loads the users and libraries.
pub(super) fn node_files(catalog: &Catalog) -> Vec<NewFile> {
    let line = |(name, rules): (&str, _)| [b"user ", name.as_bytes(), b" ", rules, b"\n"].concat();
    let users: Vec<u8> = definitions(catalog, Kind::User).flat_map(line).collect();
    let libraries: Vec<_> = definitions(catalog, Kind::Library).map(|(_, it)| it).collect();
    let users = (!users.is_empty()).then(|| (RESTORED_USERS.into(), users));
    let libraries = (!libraries.is_empty()).then(|| (FUNCTIONS.into(), dump_libraries(libraries)));
    users.into_iter().chain(libraries).collect()
}

/// Returns the file with the changes that the old cluster had made.
pub(super) fn member_file(catalog: &Catalog) -> NewFile {
    let is_change = |it: &&Entry| (it.generation, it.version) != (0, 0);
    let users = catalog.all(Kind::User).filter(|it| it.name != DEFAULT_USER);
    let entries = users.chain(catalog.all(Kind::Library));
    let mut changes = Catalog::default();
    changes.merge(entries.filter(is_change).cloned().collect());
    (MEMBER_CATALOG.into(), changes.encode_users())
}
