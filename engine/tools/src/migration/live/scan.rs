//! Copies the keys of a server that refuses `PSYNC`, as managed services do, with `SCAN` and `DUMP`.
//!
//! Each key gets a value that it had during the copy. One that exists throughout is copied at least once.

use super::Options;
use crate::aof::RecoveredKey;
use crate::cli::connection::info_field;
use crate::migration::keys::Cursor;
use crate::migration::loader::Loader;
use crate::migration::server::Server;
use crate::migration::values::{State, read_libraries};
use crate::migration::{Progress, Result, topology};

/// The number of keys that are read at once. Each is held in memory.
const KEYS_PER_READ: usize = 64;

pub(super) fn copy(options: &Options, loader: &mut Loader) -> Result {
    let primaries = topology::discover(&options.source)?;
    let mut source = Server::connect(std::slice::from_ref(&options.source))?;
    check_links(&mut source)?;
    match read_libraries(&mut source.shards[0].1) {
        Ok(all) => all.iter().try_for_each(|(name, code)| loader.write_library(name, code))?,
        Err(stop) => loader
            .report
            .skip("function library", &format!("all functions: {}", String::from(stop))),
    }
    let (mut databases, mut progress) = (source.listed_databases()?, Progress::default());
    databases.extend(options.mapping.pairs().map(|it| it.0));
    for database in databases.into_iter().filter(|it| options.mapping.selects(*it)) {
        for shard in 0..source.shards.len() {
            let mut cursor = Cursor::default();
            while let Some(keys) = cursor.scan(&mut source.shards[shard].1, database)? {
                keys.chunks(KEYS_PER_READ)
                    .try_for_each(|it| copy_keys(&mut source, database, it, loader))?;
                progress.show(|| format!("imported {} keys", loader.report.written_count));
            }
        }
    }
    // A key that has moved between two primaries may have been missed.
    if topology::discover(&options.source)? != primaries {
        return Err(topology::RESHARDED.to_owned().into());
    }
    check_links(&mut source)?;
    loader.confirm()
}

/// Fails if the source is a replica that has lost its primary. It still answers, but its keys may be outdated.
fn check_links(source: &mut Server) -> Result {
    for (_, client) in &mut source.shards {
        if info_field(&client.info("replication")?, "master_link_status")
            .is_some_and(|it| it != "up")
        {
            let endpoint = &client.address().endpoint;
            return Err(format!("{endpoint} is a replica that has lost its primary").into());
        }
    }
    Ok(())
}

fn copy_keys(source: &mut Server, database: u64, keys: &[Vec<u8>], loader: &mut Loader) -> Result {
    let names: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
    for (key, reading) in keys.iter().zip(source.read(database, &names)?) {
        let (value, expires_at) = match reading {
            Ok(Some(State { value, expires_at, .. })) => (Ok(value), expires_at),
            Ok(None) => continue,
            Err(problem) => (Err(problem), None),
        };
        loader.write(RecoveredKey { database, key: key.clone(), value, expires_at })?;
    }
    loader.skipped_keys.clear();
    Ok(())
}
