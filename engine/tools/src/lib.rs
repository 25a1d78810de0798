//! The tools that move data between GridKV and Redis or Valkey, as subcommands of the `gridkv` binary.
//! Applications should depend on `gridkv`: anything here may change in any version.
//!
//! Each module imports only from those below it.
//!
//! - [`migration`]: `import`, `export` and `verify`
//! - [`aof`]: replays an append-only file or a replication stream; [`cli`]: flags, and a blocking client

#![forbid(unsafe_code)]

pub mod aof;
pub mod cli;
pub mod migration;
