//! A store in memory with the faults of real ones, and snapshots whose segments are single letters.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::{Mutex, MutexGuard};

use super::super::upload::{LocalFile, LocalPart, upload_part};
use super::*;

#[derive(Clone, Default)]
pub(super) struct State {
    pub(super) files: BTreeMap<String, Vec<u8>>,
    /// Listings omit the keys that contain this string.
    pub(super) hidden: Option<&'static str>,
    /// These files cannot be read until they are written again.
    pub(super) unreadable: BTreeSet<String>,
    pub(super) call_count: u64,
    /// The calls that fail. The first one deletes the file if it is a write.
    pub(super) outage: Range<u64>,
    /// The calls that find nothing and write nothing, like those to an empty mount point that is read-only.
    pub(super) unmounted: Range<u64>,
    /// The removal of a snapshot: it begins before one call, and deletes the files before another.
    pub(super) removal: Option<(Range<u64>, String)>,
    /// The files that it has yet to delete.
    pub(super) doomed: Vec<String>,
}

#[derive(Default)]
pub(super) struct Memory(Mutex<State>);

pub(super) type TestStore = RetryingStore<Memory>;

impl State {
    fn is_unmounted(&self) -> bool {
        self.unmounted.contains(&(self.call_count - 1))
    }

    pub(super) fn finish_removal(&mut self) {
        std::mem::take(&mut self.doomed).iter().for_each(|key| drop(self.files.remove(key)));
    }

    fn begin_removal(&mut self, id: &str) {
        let copy = Memory::open();
        *copy.state() = Self { removal: None, outage: 0..0, ..self.clone() };
        if remove(&copy, id).is_ok() {
            let remaining = &copy.state().files;
            let is_deferred = |key: &str| !key.starts_with("complete") && !key.starts_with("index");
            self.files.retain(|key, _| is_deferred(key) || remaining.contains_key(key));
            self.doomed =
                self.files.keys().filter(|it| !remaining.contains_key(*it)).cloned().collect();
        }
    }
}

impl Memory {
    pub(super) fn open() -> TestStore {
        let mut store = RetryingStore::new(Box::<Self>::default(), Arc::default()).for_uploads();
        store.backoff = Duration::ZERO;
        store
    }

    fn begin_call(&self) -> StoreResult<MutexGuard<'_, State>> {
        let mut state = self.0.lock().unwrap();
        let number = state.call_count;
        state.call_count += 1;
        match state.removal.clone() {
            Some((calls, id)) if calls.start == number => state.begin_removal(&id),
            Some((calls, _)) if calls.end == number => state.finish_removal(),
            _ => {}
        }
        if state.outage.contains(&number) {
            return Err(StoreError::new(Failure::Unavailable, "no connection"));
        }
        Ok(state)
    }
}

impl Store for Memory {
    fn put(&self, key: &str, bytes: &[u8]) -> StoreResult<()> {
        let mut state = self.begin_call().inspect_err(|_| {
            let mut state = self.0.lock().unwrap();
            if state.call_count == state.outage.start + 1 {
                state.files.remove(key);
            }
        })?;
        if state.is_unmounted() {
            return Err(StoreError::new(Failure::Unavailable, "read-only"));
        }
        state.unreadable.remove(key);
        state.files.insert(key.to_owned(), bytes.to_vec());
        Ok(())
    }

    fn get(&self, key: &str) -> StoreResult<Vec<u8>> {
        let state = self.begin_call()?;
        match state.files.get(key).filter(|_| !state.is_unmounted()) {
            None => Err(StoreError::new(Failure::Absent, format!("no {key}"))),
            Some(_) if state.unreadable.contains(key) => {
                Err(StoreError::new(Failure::Unavailable, "the body broke off"))
            }
            Some(bytes) => Ok(bytes.clone()),
        }
    }

    fn list(&self, folder: &str) -> StoreResult<Vec<String>> {
        let (state, prefix) = (self.begin_call()?, format!("{folder}/"));
        if state.is_unmounted() {
            return Ok(Vec::new());
        }
        let visible =
            state.files.keys().filter(|key| state.hidden.is_none_or(|it| !key.contains(it)));
        Ok(visible.filter_map(|key| key.strip_prefix(&prefix)).map(str::to_owned).collect())
    }

    fn delete(&self, key: &str) -> StoreResult<()> {
        let mut state = self.begin_call()?;
        if !state.is_unmounted() {
            state.files.remove(key);
        }
        Ok(())
    }
}

pub(super) fn part(member: &str, name: &str, cut_ms: u64) -> UploadedPart {
    UploadedPart::new(
        SnapshotId { cut_ms, name: name.to_owned() },
        owner(member, "0123456789abcdef"),
    )
}

fn segment(letter: &str) -> UploadedFile {
    UploadedFile::segment(&format!("shard-0000/{letter}"), letter.as_bytes(), 1..9)
}

impl TestStore {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.store.0.lock().unwrap()
    }

    /// Uploads a part of a standalone node, or of the members `a` and `b`. Returns the number of bytes sent.
    pub(super) fn upload(&self, part: &UploadedPart, letters: &str) -> Result<u64, String> {
        let read = |path: &str| {
            let (file, bytes) = match path {
                "MANIFEST" => (UploadedFile::new(path, b""), Vec::new()),
                letter => (segment(letter), letter.into()),
            };
            Ok(LocalFile { file, bytes, has_damaged_records: part.is_damaged })
        };
        let members = ["a", "b"].map(str::to_owned).into_iter();
        let members = members.filter(|_| !part.owner.starts_with("node")).collect();
        let paths = (0..letters.len()).map(|at| &letters[at..=at]).chain(["MANIFEST"]).collect();
        Ok(upload_part(self, &LocalPart { part: part.clone(), members, paths, read: &read })?.1)
    }

    pub(super) fn key_of(member: &str, letter: &str) -> String {
        part(member, "", 0).key_of(&segment(letter))
    }

    /// Returns the contents of a member's shared segments.
    pub(super) fn letters_of(&self, member: &str) -> String {
        let (state, prefix) = (self.state(), format!("{}/segments/", part(member, "", 0).owner));
        let segments = state.files.iter().filter(|(key, _)| key.starts_with(&prefix));
        let mut letters: Vec<u8> = segments.map(|(_, bytes)| bytes[0]).collect();
        letters.sort_unstable();
        String::from_utf8(letters).unwrap()
    }

    /// Returns the cuts of a member's parts that are listed as intact, and checks that they can be read.
    pub(super) fn intact_cuts(&self, member: &str) -> Vec<u64> {
        let mut parts = list_parts(self).unwrap();
        parts.retain(|it| it.is_intact() && it.owner == part(member, "", 0).owner);
        for part in &parts {
            for file in part.manifest(self).unwrap().files {
                part.fetch(self, &file).unwrap();
            }
        }
        parts.iter().map(|it| it.id.cut_ms).collect()
    }
}
