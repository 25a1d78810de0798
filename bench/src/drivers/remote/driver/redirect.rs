//! Keeps the slot map of a load thread current, as the Redis Cluster specification describes.
//!
//! The map is read before each run and corrected one slot at a time by `MOVED`, so the thread never
//! waits for `CLUSTER SLOTS`. A redirect to an unknown primary opens connections to it. When a
//! connection fails, the slots of its primary are sent to another one, whose redirects name their
//! current owners.

use std::sync::Arc;

use gridkv_cluster::model::token::SLOT_COUNT;

use super::super::address::Endpoint;
use super::{Connection, Driver, InFlight, RetryState, Stage, TargetError};

/// Maximum number of redirects per request.
const REDIRECT_COUNT_MAX: u8 = 5;

/// Redirects to unknown primaries are not followed once this many are known.
const PRIMARY_COUNT_MAX: usize = 4_096;

/// A `MOVED` or `ASK` redirect.
#[derive(Debug, PartialEq, Eq)]
struct Redirect<'a> {
    slot: u16,
    /// Empty for the host of the server that replied.
    host: &'a str,
    port: u16,
    /// True if the slot is still migrating, so that the other node serves the key only after
    /// `ASKING`.
    is_ask: bool,
}

impl<'a> Redirect<'a> {
    /// Parses an error such as `MOVED 3999 127.0.0.1:6381`.
    fn parse(error: &'a str) -> Option<Self> {
        let mut words = error.split(' ');
        let kind @ ("MOVED" | "ASK") = words.next()? else { return None };
        let slot = words.next()?.parse().ok().filter(|it| *it < SLOT_COUNT)?;
        let (host, port) = words.next()?.rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']);
        Some(Self { slot, host, port: port.parse().ok()?, is_ask: kind == "ASK" })
    }
}

impl Driver<'_> {
    /// Resends a request if `error`, its reply on connection `source`, is a redirect to a reachable
    /// primary. Returns false otherwise. The request keeps its original start time.
    pub(super) fn follow_redirect(
        &mut self,
        source: usize,
        request: InFlight,
        error: &str,
    ) -> Result<bool, TargetError> {
        let may_follow =
            self.plan.address.routes_by_slot() && request.redirect_count < REDIRECT_COUNT_MAX;
        let Some(redirect) = Redirect::parse(error).filter(|_| may_follow) else {
            return Ok(false);
        };
        let Some(endpoint) = self.find_or_add_primary(source, &redirect)? else { return Ok(false) };
        let candidates = self.open_connections().filter(|(_, it)| it.endpoint == endpoint);
        let least_busy = candidates.min_by_key(|(_, it)| (!it.is_usable(), it.in_flight.len()));
        let Some((index, _)) = least_busy else { return Ok(false) };
        let deferred = &mut self.plan.connections[index].deferred;
        if redirect.is_ask {
            deferred.push(InFlight { stage: Stage::Asking, ..request });
        } else {
            self.lanes.assign(redirect.slot, endpoint);
        }
        deferred.push(InFlight { redirect_count: request.redirect_count + 1, ..request });
        self.push_deferred(index);
        Ok(true)
    }

    /// Pushes the redirected requests of a connection, if it is usable.
    pub(super) fn push_deferred(&mut self, index: usize) {
        let connection = &mut self.plan.connections[index];
        if !connection.deferred.is_empty() && connection.is_usable() {
            for request in std::mem::take(&mut connection.deferred) {
                self.push(index, request);
            }
        }
    }

    /// Routes the slots of a primary that may have failed to another one, preferably one that has
    /// replied.
    pub(super) fn divert_slots(&mut self, endpoint: usize) {
        if !self.plan.address.routes_by_slot() {
            return;
        }
        let others = self.open_connections().filter(|(_, it)| it.endpoint != endpoint);
        let best = others.max_by_key(|(_, it)| (it.has_replied, it.is_usable()));
        if let Some(target) = best.map(|(_, it)| it.endpoint) {
            self.lanes.reassign(endpoint, target);
        }
    }

    /// Returns the connections that are usable or being established, with their indexes.
    fn open_connections(&self) -> impl Iterator<Item = (usize, &Connection)> {
        self.plan.connections.iter().enumerate().filter(|(index, _)| !self.is_backing_off(*index))
    }

    /// Returns the endpoint that a redirect names. A new primary gets the average number of
    /// connections. Resolving its host name blocks the thread.
    fn find_or_add_primary(
        &mut self,
        source: usize,
        redirect: &Redirect<'_>,
    ) -> Result<Option<usize>, TargetError> {
        let address = &self.plan.address;
        let host = match redirect.host {
            "" => &address.endpoints[self.plan.connections[source].endpoint].host,
            host => host,
        };
        let (known, added) = (address.find_endpoint(host, redirect.port), address.endpoints.len());
        if known.is_some() || added >= PRIMARY_COUNT_MAX {
            return Ok(known);
        }
        let Ok(endpoint) = Endpoint::reported(host, redirect.port) else { return Ok(None) };
        Arc::make_mut(&mut self.plan.address).endpoints.push(endpoint);
        self.lanes.add_lane();
        for _ in 0..self.plan.connections.len() / added {
            let address = &self.plan.address;
            let connection = Connection::start_connect(address, added).map_err(|source| {
                TargetError::Connect { target: address.endpoints[added].name(), source }
            })?;
            self.plan.connections.push(connection);
            self.retry_states.push(RetryState::default());
            self.generations.push(0);
            self.register(self.plan.connections.len() - 1)?;
        }
        Ok(Some(added))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_redirects_are_parsed() {
        for error in ["ASK 7 ::1:80", "ASK 7 [::1]:80"] {
            let expected = Redirect { slot: 7, host: "::1", port: 80, is_ask: true };
            assert_eq!(Redirect::parse(error), Some(expected));
        }
        for error in ["ERR 7 h:80", "MOVED 16384 h:80", "MOVED 7 h", "MOVED 7 h:65536", "MOVED"] {
            assert_eq!(Redirect::parse(error), None, "{error}");
        }
    }
}
