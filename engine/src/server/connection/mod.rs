//! The input and output of client connections, from accepting them to closing them.

pub(crate) mod accept;
pub(crate) mod affinity;
pub(crate) mod batch_sizer;
mod departures;
mod output;
pub(crate) mod pre_auth;
mod receive;
pub(crate) mod return_path;
pub(crate) mod slow_clients;
pub(crate) mod tls;
