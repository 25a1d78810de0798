//! Server tests: a node as its clients see it, with valid and invalid requests.

mod bad_input;
mod blocking;
mod client_side_caching;
mod command_metadata;
mod commands;
mod core_ports;
mod data_types;
mod databases;
mod deep_pipelines;
mod disconnects;
mod event_loop;
mod functions;
mod fuzz;
mod import_export;
mod large_requests;
mod large_values;
mod memory;
mod messages;
mod migration;
mod monitor;
mod moves;
mod observability;
mod pages;
mod permissions;
mod pipelines;
mod pre_auth;
mod program;
mod redis_clients;
mod redis_settings;
mod restarts;
mod revocation;
mod scripts;
mod secrets;
mod slots;
mod slow_clients;
mod sockets;
mod subscriptions;
mod suspension;
mod tls;
mod transactions;
mod users;
mod wait;
mod waiting;
mod write_order;

use gridkv_tests::client::{Client, report_field, text};

/// Returns the value of a numeric `INFO` field.
fn info(client: &mut Client, name: &str) -> u64 {
    report_field(&text(&client.cmd("INFO")), name)
}
