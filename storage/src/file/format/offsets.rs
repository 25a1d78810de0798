//! Byte offsets of the fields that [`format`](crate::file::format) draws. Checksums are at offset 0.

pub(crate) mod header {
    pub(in crate::file) const MAGIC: usize = 8;
    pub(in crate::file) const FORMAT: usize = 16;
    pub(in crate::file) const SEGMENT: usize = 20;
    pub(in crate::file) const VERSION_MAX: usize = 24;
    pub(in crate::file) const FLOOR: usize = 40;
    pub(in crate::file) const RUN: usize = 60;
    pub(in crate::file) const OWNER: usize = 64;
    pub(in crate::file) const TOKEN_KEY_ID: usize = 72;
    pub(in crate::file) const FILE_BYTES: usize = 80;
    pub(in crate::file) const PRIOR_SEGMENT: usize = 84;
    pub(in crate::file) const PRIOR_OFFSET: usize = 88;
}

pub(crate) mod commit {
    pub(in crate::file) const SEGMENT: usize = 8;
    pub(in crate::file) const INDEX: usize = 12;
    pub(in crate::file) const BYTES: usize = 16;
    pub(in crate::file) const RECORD_COUNT: usize = 20;
    pub(in crate::file) const DURABLE_SEGMENT: usize = 24;
    pub(in crate::file) const DURABLE_OFFSET: usize = 28;
    pub(in crate::file) const VERSION_MAX: usize = 32;
    pub(in crate::file) const IS_CONTINUED: usize = 42;
    pub(in crate::file) const SEALED_BEFORE: usize = 44;
}

pub(crate) mod record {
    pub(in crate::file) const SIZE_AND_KIND: usize = 4;
    pub(in crate::file) const KEY_LEN: usize = 8;
}

pub(crate) mod entry {
    pub(in crate::file) const TOKEN: usize = 0;
    pub(in crate::file) const TIMESTAMP: usize = 8;
    pub(in crate::file) const EXPIRY_OR_ORIGIN: usize = 16;
    pub(in crate::file) const NODE: usize = 22;
    pub(in crate::file) const OFFSET: usize = 24;
    pub(in crate::file) const SIZE_AND_KIND: usize = 28;
    pub(in crate::file) const FINGERPRINT: usize = 32;
}

pub(crate) mod trailer {
    pub(in crate::file) const MAGIC: usize = 8;
    pub(in crate::file) const SEGMENT: usize = 16;
    pub(in crate::file) const RECORD_COUNT: usize = 20;
    pub(in crate::file) const DATA_END: usize = 24;
    pub(in crate::file) const PURGE_COUNT: usize = 28;
    pub(in crate::file) const VERSION_MAX: usize = 32;
}
