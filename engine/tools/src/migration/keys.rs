//! Lists the keys of a server, in an order in which their values are cheap to read.
//!
//! `SCAN` returns keys in token order, in which each cold value costs a read from disk. A GridKV node therefore
//! first lists its keys in the order of its logs, and serves their values from the blocks that it has just read.
//! That list may omit or repeat any key, so a `SCAN` follows for the keys that have not been seen.

use std::collections::BTreeMap;

use gridkv_core::resp::Value;
use xxhash_rust::xxh3::xxh3_128_with_seed;

use super::client::Client;
use super::{Result, log};
use crate::cli::connection::info_field;

/// The number of keys whose values are requested together.
pub(super) const BATCH_KEYS_MAX: usize = 256;

/// Identifies a key in 12 bytes. Two of a billion keys collide with a probability of 10^-11.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct KeyHash([u32; 3]);

impl KeyHash {
    pub(super) fn of(database: u64, name: &[u8]) -> Self {
        let hash = xxh3_128_with_seed(name, database);
        Self([0, 32, 64].map(|shift| (hash >> shift) as u32))
    }
}

/// What has issued a cursor: a process of Redis or Valkey, or the data of a GridKV node or cluster. For another
/// one, the same cursor stands for other keys.
struct Issuer {
    /// Empty if the server does not tell.
    id: String,
    /// [`Client::break_count`] before the ID was read.
    break_count: u64,
}

impl Issuer {
    fn identify(client: &mut Client) -> Result<Self> {
        let break_count = client.break_count;
        let info = client.info("cluster")? + &client.info("server")?;
        let id = info_field(&info, "gridkv_data_id").or_else(|| info_field(&info, "run_id"));
        Ok(Self { id: id.unwrap_or_default().to_owned(), break_count })
    }

    /// Returns true if `later` is known to be the same.
    fn is_same(&self, later: &Self) -> bool {
        self.id == later.id && (!self.id.is_empty() || self.break_count == later.break_count)
    }
}

/// The state of a scan.
pub(super) struct Cursor {
    /// `None` at the end.
    position: Option<Vec<u8>>,
    issuer: Option<Issuer>,
}

impl Default for Cursor {
    fn default() -> Self {
        Self { position: Some(b"0".to_vec()), issuer: None }
    }
}

impl Cursor {
    /// Returns the next keys of a database, or `None` at the end. Starts over, and so repeats keys, if the server
    /// may have restarted or failed over.
    pub(super) fn scan(
        &mut self,
        client: &mut Client,
        database: u64,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        if self.position.is_none() {
            return Ok(None);
        }
        let issuer = self.issuer.take().map_or_else(|| Issuer::identify(client), Ok)?;
        let keys = self.next_page(client, database);
        // A proxy can change its server without breaking a connection, so the end is always checked.
        if self.position.is_some() && client.break_count == issuer.break_count {
            self.issuer = Some(issuer);
            return keys;
        }
        let current = Issuer::identify(client)?;
        if !issuer.is_same(&current) {
            let endpoint = &client.address().endpoint;
            log(&format!("scanning again, because {endpoint} may have restarted or failed over"));
            *self = Self::default();
            return Ok(Some(Vec::new()));
        }
        self.issuer = Some(current);
        keys
    }

    fn next_page(&mut self, client: &mut Client, database: u64) -> Result<Option<Vec<Vec<u8>>>> {
        let Some(from) = self.position.take() else { return Ok(None) };
        let mut scan = || client.call(database, &[b"SCAN", &from, b"COUNT", b"1000"]);
        let mut reply = scan()?;
        // A node reports each corrupt record once, and then omits it.
        while let Err(error) = &reply
            && error.ends_with("is damaged")
        {
            let previous = std::mem::replace(&mut reply, scan()?);
            if previous == reply {
                break;
            }
        }
        match reply {
            Err(error) if is_missing_database(&error) => Ok(None),
            Err(error) => {
                Err(format!("{} refused SCAN: {error}", client.address().endpoint).into())
            }
            Ok(page) => Ok(Some(self.advance(page)?.into_iter().filter_map(into_name).collect())),
        }
    }

    /// Returns the next keys in the logs by database, or `None` at the end. A server that cannot list them
    /// has none.
    pub(super) fn scan_log(
        &mut self,
        client: &mut Client,
    ) -> Result<Option<BTreeMap<u64, Vec<Vec<u8>>>>> {
        let Some(from) = self.position.take() else { return Ok(None) };
        let Ok(page) = client.call(0, &[b"GRIDKV", b"LOGSCAN", &from])? else { return Ok(None) };
        let (mut items, mut keys) = (self.advance(page)?.into_iter(), BTreeMap::<_, Vec<_>>::new());
        while let (Some(Value::Integer(database)), Some(name)) = (items.next(), items.next()) {
            keys.entry(database.unsigned_abs()).or_default().extend(into_name(name));
        }
        Ok(Some(keys))
    }

    /// Takes the cursor from a reply, and returns its items.
    fn advance(&mut self, reply: Value) -> Result<Vec<Value>> {
        let page: Option<[Value; 2]> =
            if let Value::Array(page) = reply { page.try_into().ok() } else { None };
        let Some([Value::Bulk(next), Value::Array(items)]) = page else {
            return Err("the reply to a scan is malformed".to_owned().into());
        };
        self.position = Some(next).filter(|it| it != b"0");
        Ok(items)
    }
}

/// Describes the keys of a GridKV node that no scan lists because they are corrupt, and returns their least number.
/// `named` are the keys that have been listed, but could not be read.
pub(super) fn unlisted(
    client: &mut Client,
    named: &[(u64, Vec<u8>)],
) -> Result<Option<(u64, String)>> {
    let info = client.info("everything")?;
    if info_field(&info, "gridkv_scans_may_omit_keys").is_some() {
        let problem = "unknown keys: members have corrupt records that they cannot repair";
        return Ok(client
            .may_omit_keys()?
            .then(|| (u64::from(named.is_empty()), problem.to_owned())));
    }
    let mut count = info_field(&info, "gridkv_wal_corrupt_keys")
        .and_then(|it| it.parse().ok())
        .unwrap_or(0_u64);
    // A collection with a corrupt page is not among them.
    for (database, name) in named {
        count = count.saturating_sub(client.call(*database, &[b"TYPE", name])?.is_err().into());
    }
    Ok((count > 0)
        .then(|| (count, format!("{count} keys: they are corrupt, and no scan lists them"))))
}

pub(super) fn into_name(item: Value) -> Option<Vec<u8>> {
    if let Value::Bulk(name) = item { Some(name) } else { None }
}

pub(super) fn is_missing_database(error: &str) -> bool {
    error.contains("DB index is out of range") || error.contains("SELECT is not allowed")
}
