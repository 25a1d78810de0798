//! Runs the code examples of the README and of the manual as doc tests.

#[doc = include_str!("../../README.md")]
struct Readme;

#[doc = include_str!("../docs/backends.md")]
struct Backends;

#[doc = include_str!("../docs/clocks.md")]
struct Clocks;

#[doc = include_str!("../docs/consistency.md")]
struct Consistency;

#[doc = include_str!("../docs/embedding.md")]
struct Embedding;

#[doc = include_str!("../docs/placement.md")]
struct Placement;

#[doc = include_str!("../docs/transports.md")]
struct Transports;
