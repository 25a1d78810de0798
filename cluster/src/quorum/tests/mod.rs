//! Tests of coordinators and replicas on a few nodes, over a network that drops messages only on
//! request.

mod acceptor;
mod basics;
mod clocks;
mod epochs;
mod expiry;
mod kit;
mod leases;
mod ordering;
mod reach;
mod replica;
mod rounds;
mod script;
mod settled;

use std::collections::BTreeSet;
use std::sync::Arc;

use super::*;
use crate::model::NodeId;
use crate::token::Token;
use crate::topology::Topology;
use crate::topology::placement::Placement;
