//! A node as its clients see it, with valid and invalid requests.

mod bad_input;
mod coming_from_redis;
mod commands;
mod fuzz;
mod largest;
mod memory;
mod observing;
mod pipelines;
mod program;
mod redis_clients;
mod restarts;
mod rights;
mod script_libraries;
mod secrets;
mod slots;
mod slow_clients;
mod sockets;
mod strangers;
mod subscriptions;
mod tls;
mod transactions;
mod turns;
mod users;
mod waiting;
mod write_first;
