//! Scripts: EVAL and EVALSHA, as far as locks and rate limiters need them.
//!
//! A script runs as one with all of its keys, like the requests between MULTI and EXEC ([`crate::transaction`]): its
//! writes are only applied after it has ended successfully. So a script that takes too long, or has to wait for the
//! disk, is aborted without a trace.
//!
//! The language is Lua 5.1, as in Redis. A script is limited in its instructions, its memory, and the keys, which
//! its caller has to name. It has no functions of Lua that could take long on their own (patterns) or access
//! anything outside.

#[cfg(feature = "scripts")]
pub mod lua;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};

use crate::commands::failure::Failure;
use crate::commands::scope::Bench;
use crate::commands::{integer, text};
use crate::resp::Reply;

type Result<T = ()> = std::result::Result<T, Failure>;

/// Largest total size in bytes of the scripts that are known by their digest; the oldest are
/// dropped.
const SCRIPT_BYTES_MAX: usize = 16 << 20;

/// The SHA-1 of a script, in hexadecimal.
type Digest = String;

/// The scripts that a node knows by their digest.
#[derive(Debug, Default)]
pub struct Scripts(Mutex<Known>);

#[derive(Debug, Default)]
#[cfg_attr(not(feature = "scripts"), expect(dead_code, reason = "none is remembered"))]
struct Known {
    texts: BTreeMap<Digest, Arc<[u8]>>,
    /// Oldest first.
    digests: VecDeque<Digest>,
    bytes: usize,
}

impl Scripts {
    fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Remembers a script.
    #[cfg(feature = "scripts")]
    pub fn add(&self, text: &[u8]) -> Digest {
        let digest = lua::digest(text);
        let mut known = self.known();
        if !known.texts.contains_key(&digest) {
            known.bytes += text.len();
            known.texts.insert(digest.clone(), text.into());
            known.digests.push_back(digest.clone());
            while known.bytes > SCRIPT_BYTES_MAX
                && let Some(oldest) = known.digests.pop_front()
            {
                let text = known.texts.remove(&oldest);
                known.bytes -= text.map_or(0, |text| text.len());
            }
        }
        digest
    }

    #[cfg(not(feature = "scripts"))]
    pub(crate) fn add(&self, _: &[u8]) -> Digest {
        const { assert!(SCRIPT_BYTES_MAX > 0) };
        Digest::new()
    }

    /// The script with this digest, for clients that send only the digest.
    pub fn find(&self, digest: &[u8]) -> Result<Arc<[u8]>> {
        let digest = text(digest).to_ascii_lowercase();
        let found = self.known().texts.get(&digest).cloned();
        found.ok_or_else(|| Failure::text("NOSCRIPT No matching script. Please use EVAL."))
    }

    /// Forgets all scripts.
    pub fn clear(&self) {
        *self.known() = Known::default();
    }
}

/// `EVAL script numkeys [key ...] [argument ...]`
pub(crate) fn eval(bench: &mut Bench<'_>, words: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let count = integer(words[2])?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Failure::text("ERR Number of keys can't be negative"));
    };
    let Some((keys, arguments)) = words[3..].split_at_checked(count) else {
        return Err(Failure::text("ERR Number of keys can't be greater than number of args"));
    };
    bench.whole(|bench| run(bench, words[1], (keys, arguments), reply))
}

#[cfg(feature = "scripts")]
use self::lua::run;

#[cfg(not(feature = "scripts"))]
fn run(_: &mut Bench<'_>, _: &[u8], _: (&[&[u8]], &[&[u8]]), _: &mut Reply<'_>) -> Result {
    Err(Failure::text("ERR this program was built without scripts: see DELIFEQ and DELEX"))
}
