//! The faults that a run injects, and the changes of membership that it makes.

mod bit_rot;
pub(crate) mod injector;
pub(crate) mod loss_tracker;
pub(crate) mod membership;
mod rollback;
mod shortages;
mod timed_faults;
