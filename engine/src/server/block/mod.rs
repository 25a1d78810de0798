//! Requests that run as one: those that a client has queued between MULTI and EXEC, and commands whose keys
//! belong together (RENAME, RENAMENX, COPY, MSETNX).
//!
//! | the keys lie | how it runs |
//! |---|---|
//! | on the client's core | at once |
//! | on one other core | as a job there |
//! | on several cores | as it [travels](trip) over them, or as a task ([`apart`]) |
//! | in a cluster, one key | as one agreed change |
//! | in a cluster, several keys | in order, each as if it was asked alone |
//!
//! Until all keys of a block on several cores are written, other requests for them wait. The same holds for a block
//! that would keep its core from others for long: it runs in [`steps`].
//!
//! If a block runs as one, after a crash each shard has either all of its writes or none.

mod apart;
pub(crate) mod steps;
pub(crate) mod trip;
