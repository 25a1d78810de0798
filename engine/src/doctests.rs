//! Runs the code examples of the README and of the manual as doc tests.

#[doc = include_str!("../../README.md")]
struct Readme;

#[doc = include_str!("../docs/use/consistency.md")]
struct Consistency;

#[doc = include_str!("../docs/use/embedding.md")]
struct Embedding;

#[doc = include_str!("../docs/internals/extending.md")]
struct Extending;
