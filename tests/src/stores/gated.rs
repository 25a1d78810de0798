//! The `file` backend on a gated disk. While the gate is closed, no write is reported as complete.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use gridkv::Builder;
use gridkv::storage::disk::{Buffer, Completion, DirectDisk, Disk, FileId, Op, OpId};
use gridkv::storage::file::{FileOptions, FileStorage};
use gridkv::storage::{Backend, OpenError, Options, Retention, Storage};
use gridkv::value::WallTime;

/// A gate shared by all shards of a node. It is initially open.
#[derive(Clone, Debug, Default)]
pub struct DiskGate(Arc<AtomicBool>);

impl DiskGate {
    /// Closes the gate, which holds back write completions.
    pub fn close(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Opens the gate. Held completions are released in order, and later ones pass through. A core
    /// notices at its next tick.
    pub fn open(&self) {
        self.0.store(false, Ordering::Release);
    }

    fn is_closed(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Configures a node to store its data behind this gate.
    #[must_use]
    pub fn install(&self, builder: Builder) -> Builder {
        let gate = self.clone();
        let gated = Backend::new(Retention::Disk, move |options| open(options, &gate));
        builder.register_backend("file", gated).storage("file")
    }
}

fn open(options: &Options, gate: &DiskGate) -> Result<Box<dyn Storage>, OpenError> {
    let Some(disk) = &options.disk else { return Err(OpenError::Backend("no disk".into())) };
    let opened = DirectDisk::open(&disk.directory, disk.io.clone(), disk.sync_method);
    let gated = GatedDisk {
        disk: opened.map_err(|error| OpenError::Backend(error.into()))?,
        gate: gate.clone(),
        writes: BTreeSet::new(),
        held: VecDeque::new(),
    };
    let setup = FileOptions {
        cache_bytes_max: disk.cache_bytes_max,
        durability: disk.durability,
        segment_bytes: disk.segment_bytes,
        scrub_interval: disk.scrub_interval,
        space: disk.space.clone(),
        directory: disk.directory.display().to_string(),
    };
    let opened = FileStorage::open(gated, setup, options, WallTime::EPOCH);
    let (store, _) = opened.map_err(|error| OpenError::Backend(error.into()))?;
    disk.io.close_private_ring();
    Ok(Box::new(store))
}

struct GatedDisk {
    disk: DirectDisk,
    gate: DiskGate,
    /// Writes and syncs in flight.
    writes: BTreeSet<OpId>,
    /// Operations that completed while the gate was closed.
    held: VecDeque<Completion>,
}

impl Disk for GatedDisk {
    fn submit(&mut self, op: Op) -> OpId {
        let is_write = matches!(op, Op::Write { .. } | Op::Sync { .. });
        let id = self.disk.submit(op);
        if is_write {
            self.writes.insert(id);
        }
        id
    }

    fn poll(&mut self) -> Option<Completion> {
        if !self.gate.is_closed()
            && let Some(completion) = self.held.pop_front()
        {
            return Some(completion);
        }
        while let Some(completion) = self.disk.poll() {
            if !self.writes.remove(&completion.id) || !self.gate.is_closed() {
                return Some(completion);
            }
            self.held.push_back(completion);
        }
        None
    }

    fn wait(&mut self) -> io::Result<()> {
        if self.held.is_empty() { self.disk.wait() } else { Ok(()) }
    }

    fn read_blocking(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()> {
        self.disk.read_blocking(file, offset, buffer)
    }

    fn files(&self) -> Vec<(FileId, u64)> {
        self.disk.files()
    }

    fn is_hard_linked(&self, file: FileId) -> bool {
        self.disk.is_hard_linked(file)
    }
}
