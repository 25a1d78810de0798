//! Decides whether a request on a core port is answered with `MOVED`.
//!
//! The [router](crate::peers::redis_view::router) decides which slots are redirected. A request for
//! such a slot is still served if the client could not follow the redirect:
//!
//! - Its keys are in several slots, or its reply is suppressed.
//! - Its keys are in a database of one slot, so the client computes other slots for them.
//! - It is part of a transaction. Some libraries report `MOVED` in a transaction as an error.
//!   However, once the connection was redirected for the slot, its transactions are too, because a
//!   pipelined transaction must not overtake the redirected request.

use gridkv_cluster::model::endpoint::Endpoint;
use gridkv_cluster::model::token::database::{Database, DatabaseZero};
use gridkv_core::exec::{Command, Flag};
use gridkv_core::resp::failure::Failure;

use super::{Client, ReplyMode};
use crate::config::ClientAddress;
use crate::peers::redis_view::slot_map::Role;
use crate::runtime::node::Node;
use crate::server::slot_view::SlotView;

/// Returns the `MOVED` error for a request on a core port, or `None` if it is served. Its arity must be
/// valid, and it must come directly from the client, not from a replay.
#[inline(never)]
pub(super) fn redirect(
    client: &mut Client,
    node: &Node,
    command: &Command,
    arguments: &[&[u8]],
) -> Option<Failure> {
    let token_key = node.token_keys.current();
    // With this placement, the slot that the client computes is not where the key is stored.
    if token_key.database_zero() == DatabaseZero::Single {
        return None;
    }
    let keys = command.key_args(arguments);
    let slot = token_key.slot(keys.first().filter(|key| Database::ZERO.contains(key))?);
    let port = client.core_port.as_ref().filter(|port| !port.serves(slot.first()))?;
    let is_transactional =
        client.multi.is_some() || command.has(Flag::Watches) || !client.watches.is_empty();
    let was_redirected = client.moved_slots.as_ref().is_some_and(|it| it.contains(slot.first()));
    if (is_transactional && !was_redirected)
        || matches!(client.reply_mode, ReplyMode::Off | ReplyMode::Skip)
        || keys[1..].iter().any(|key| token_key.slot(key) != slot)
    {
        return None;
    }
    let routes = node.router().routes();
    let master = routes.redirect(port, slot)?;
    // A client cannot switch between TLS and plain TCP.
    routes.map.nodes[&master.node].port_set(client.is_tls)?;
    let local_address = client.local_address.as_ref().and_then(ClientAddress::tcp);
    let view = SlotView::new(routes, &node.config, local_address, client.is_tls);
    // As in Redis, an IPv6 address has no brackets.
    let Endpoint { host, port } = view.endpoint(master, Role::Master);
    client.moved_slots.get_or_insert_default().insert_range(slot.number(), slot.number());
    Some(Failure::text(format!("MOVED {slot} {host}:{port}")))
}
