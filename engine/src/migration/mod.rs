//! Reads the dump and log files of Redis and Valkey, for `gridkv import`.

mod source;

pub use self::source::{InputFile, Source};
