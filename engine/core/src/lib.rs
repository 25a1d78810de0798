//! The decisions of one core about keys, without I/O.

#![forbid(unsafe_code)]

pub mod resp;
