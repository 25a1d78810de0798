//! Compares the hit rate of the `cache` backend with that of moka and, if a port is given, of a
//! Redis server.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench hit_rate               # the backend and moka
//! redis-server --port 6399 --save '' & cargo bench -p gridkv-benches --bench hit_rate -- 6399
//! ```
//!
//! A key is written after each miss (cache-aside). All caches receive the same requests. moka is
//! limited to the number of entries that fit in the backend, and Redis to the same number of bytes
//! (`allkeys-lfu`).

#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

mod common;

use common::NOW;
use fastrand::Rng;
use gridkv::storage::{Eviction, Lookup, Options, Storage};
use gridkv::value::Mutation;
use redis::RedisResult;

const KEY_COUNT: usize = 1_000_000;
/// `cargo test` only checks that the benchmark runs.
const REQUEST_COUNT: usize = if cfg!(debug_assertions) { 30_000 } else { 3_000_000 };
/// Number of initial requests that are excluded from the hit rate.
const WARM_UP: usize = REQUEST_COUNT / 3;
/// Cache size in bytes. About one key in ten fits.
const CACHE_BYTES: u64 = 16 << 20;
const VALUE: [u8; 64] = [7; 64];
const PIPELINE_DEPTH: usize = 200;

struct Pattern {
    name: &'static str,
    /// Maps a request's sequence number to its key.
    key: Box<dyn FnMut(usize) -> u64>,
}

/// Returns a generator of Zipf-distributed keys with the given exponent. Key 0 is the most
/// frequent.
fn zipfian(exponent: f64) -> impl FnMut() -> u64 {
    let weights = (1..=KEY_COUNT).map(|rank| (rank as f64).powf(-exponent));
    let cumulative: Vec<f64> = weights
        .scan(0.0, |sum, weight| {
            *sum += weight;
            Some(*sum)
        })
        .collect();
    let (total, mut rng) = (cumulative[KEY_COUNT - 1], Rng::with_seed(7));
    move || {
        let sample = rng.f64() * total;
        cumulative.partition_point(|sum| *sum < sample) as u64
    }
}

fn patterns() -> Vec<Pattern> {
    let plain = |name, exponent| {
        let mut draw = zipfian(exponent);
        Pattern { name, key: Box::new(move |_| draw()) }
    };
    let (mut scanned, mut shifting) = (zipfian(1.0), zipfian(1.0));
    vec![
        plain("Zipfian 0.8", 0.8),
        plain("Zipfian 1.0", 1.0),
        plain("Zipfian 1.2", 1.2),
        Pattern {
            name: "Zipfian 1.0, and a scan of 200,000 keys that are used once in each 1,000,000",
            key: Box::new(move |number| {
                let is_scan = number % 1_000_000 < 200_000;
                // The offset keeps scanned keys apart from all others, within twelve digits.
                if is_scan { (1 << 39) + number as u64 } else { scanned() }
            }),
        },
        Pattern {
            name: "Zipfian 1.0, other keys after each 500,000 requests",
            key: Box::new(move |number| shifting() + (number as u64 / 500_000) * 100_000),
        },
        Pattern {
            name: "a loop over 260,000 keys",
            key: Box::new(|number| number as u64 % 260_000),
        },
    ]
}

fn make_key(number: u64) -> [u8; 16] {
    let text = format!("key:{number:012}");
    text.into_bytes().try_into().expect("twelve digits")
}

/// The `cache` backend and the version of its latest write.
struct Cache {
    store: Box<dyn Storage>,
    version: u64,
}

impl Cache {
    fn new() -> Self {
        let options = Options {
            memory_bytes_max: Some(CACHE_BYTES),
            eviction: Eviction::Lfu,
            ..common::options()
        };
        Self { store: common::open("cache", &options), version: 0 }
    }

    /// Looks up `key` and writes it on a miss. Returns true on a hit.
    fn request(&mut self, key: &[u8]) -> bool {
        let token = common::token_of(key);
        if matches!(self.store.get(token, key, NOW), Lookup::Found(_)) {
            return true;
        }
        self.version += 1;
        let mutation = Mutation::new(key, Some(&VALUE), common::version(self.version));
        self.store.apply(token, &mutation, NOW).expect("the cache evicts entries to free space");
        false
    }
}

/// A connection to a Redis server that is configured as a cache of the same size.
struct Redis(redis::Connection);

impl Redis {
    fn connect(port: u16) -> RedisResult<Self> {
        let mut connection = redis::Client::open(("127.0.0.1", port))?.get_connection()?;
        redis::cmd("FLUSHALL").exec(&mut connection)?;
        // Exclude the memory that an empty server uses.
        let info: redis::InfoDict = redis::cmd("INFO").arg("memory").query(&mut connection)?;
        let limit = CACHE_BYTES + info.get::<u64>("used_memory").unwrap_or(0);
        redis::cmd("CONFIG").arg(("SET", "maxmemory", limit)).exec(&mut connection)?;
        redis::cmd("CONFIG")
            .arg(("SET", "maxmemory-policy", "allkeys-lfu"))
            .exec(&mut connection)?;
        Ok(Self(connection))
    }

    /// Requests all keys and returns the number of hits after the warm-up.
    fn count_hits(&mut self, keys: &[[u8; 16]]) -> RedisResult<usize> {
        let (warm_up, measured) = keys.split_at(WARM_UP);
        warm_up.chunks(PIPELINE_DEPTH).try_for_each(|batch| self.request(batch).map(drop))?;
        measured.chunks(PIPELINE_DEPTH).map(|batch| self.request(batch)).sum()
    }

    /// Looks up `keys`, writes the missing ones, and returns the number of hits.
    fn request(&mut self, keys: &[[u8; 16]]) -> RedisResult<usize> {
        let mut pipeline = redis::pipe();
        for key in keys {
            pipeline.get(&key[..]);
        }
        let values: Vec<Option<String>> = pipeline.query(&mut self.0)?;
        pipeline.clear();
        for (key, _) in keys.iter().zip(&values).filter(|(_, value)| value.is_none()) {
            pipeline.set(&key[..], &VALUE[..]);
        }
        if values.contains(&None) {
            pipeline.exec(&mut self.0)?;
        }
        Ok(values.iter().flatten().count())
    }
}

fn hit_percent(hit_count: usize) -> String {
    format!("{:.1}", 100.0 * hit_count as f64 / (REQUEST_COUNT - WARM_UP) as f64)
}

fn main() -> RedisResult<()> {
    let port = std::env::args().skip(1).find_map(|argument| argument.parse::<u16>().ok());
    println!("| requests | gridkv | moka | Redis | entries |\n|---|---|---|---|---|");
    for Pattern { name, mut key } in patterns() {
        let keys: Vec<[u8; 16]> = (0..REQUEST_COUNT).map(|number| make_key(key(number))).collect();
        let mut cache = Cache::new();
        let hits = keys.iter().map(|key| cache.request(key)).skip(WARM_UP);
        let gridkv_hits = hits.filter(|is_hit| *is_hit).count();
        let entry_count = cache.store.stats().key_count;

        let moka = moka::sync::Cache::new(entry_count);
        let hits = keys.iter().map(|key| {
            let is_hit = moka.get(key).is_some();
            if !is_hit {
                moka.insert(*key, VALUE);
            }
            is_hit
        });
        let moka_hits = hits.skip(WARM_UP).filter(|is_hit| *is_hit).count();

        let redis = match port {
            Some(port) => hit_percent(Redis::connect(port)?.count_hits(&keys)?),
            None => "-".to_owned(),
        };
        let (gridkv, moka) = (hit_percent(gridkv_hits), hit_percent(moka_hits));
        println!("| {name} | {gridkv} | {moka} | {redis} | {entry_count} |");
    }
    Ok(())
}
