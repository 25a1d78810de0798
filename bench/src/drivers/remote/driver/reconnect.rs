//! Replaces connections that close, hang, or lead to a server that is no longer ready.

use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::{Address, Connection, Driver, TargetError};

/// Timeout for a connection to become usable.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Backoff after all servers have been tried without success.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// The retry state of a connection whose server was unreachable or closed it.
#[derive(Clone, Debug, Default)]
pub(super) struct RetryState {
    /// Number of attempts since the last reply.
    attempts: usize,
    /// The time and message of the first error.
    first_error: Option<(Instant, String)>,
    /// The time of the next attempt, set after all servers have been tried.
    retry_at: Option<Instant>,
}

impl Driver<'_> {
    /// Closes connections that have timed out, moves idle ones away from servers that are not
    /// ready, and retries those whose backoff has expired.
    pub(super) fn check_connections(&mut self, now: Instant) -> Result<(), TargetError> {
        for index in 0..self.plan.connections.len() {
            let connection = &self.plan.connections[index];
            let age = |since: Instant| now.saturating_duration_since(since);
            let is_idle = connection.is_usable() && connection.in_flight.is_empty();
            let is_opening = !connection.is_usable() && !self.is_backing_off(index);
            if self.retry_states[index].retry_at.is_some_and(|at| now >= at) {
                self.reconnect(index)?;
            } else if is_idle && !self.is_server_ready(index) {
                self.deregister(index);
                self.reconnect(index)?;
            } else if is_opening && age(connection.opened_at) > HANDSHAKE_TIMEOUT {
                self.on_connection_lost(index, "timed out during connection setup")?;
            } else if let Some(limit) = self.plan.request_timeout
                && connection.in_flight.front().is_some_and(|oldest| age(oldest.sent_at) > limit)
            {
                self.on_connection_lost(index, &format!("no reply for {} s", limit.as_secs_f64()))?;
            } else if is_idle && self.plan.consumers.is_some() && !self.is_backing_off(index) {
                self.mark_ready(index);
            }
        }
        Ok(())
    }

    /// Returns true if connection `index` is closed and waiting for its next attempt.
    pub(super) fn is_backing_off(&self, index: usize) -> bool {
        self.retry_states[index].retry_at.is_some()
    }

    /// Returns true if the server of connection `index` is ready, or if no server is. With routing
    /// by slot, redirects move the load instead.
    pub(super) fn is_server_ready(&self, index: usize) -> bool {
        let Address { readiness, endpoints, .. } = &*self.plan.address;
        self.plan.address.routes_by_slot()
            || readiness.is_ready(self.plan.connections[index].endpoint)
            || !(0..endpoints.len()).any(|it| readiness.is_ready(it))
    }

    /// Replaces a lost connection with one to the next server. A connection that never received a
    /// reply counts as a failed attempt.
    pub(super) fn on_connection_lost(
        &mut self,
        index: usize,
        cause: &str,
    ) -> Result<(), TargetError> {
        let now = Instant::now();
        self.recorder.errors.lost_connections += 1;
        self.abandon_requests(index, now);
        self.retry(index, cause, now)
    }

    /// Tries the next server at once. After all servers have failed, backs off, or gives up if
    /// `reconnect_for` has elapsed.
    fn retry(&mut self, index: usize, error: &str, now: Instant) -> Result<(), TargetError> {
        self.deregister(index);
        self.divert_slots(self.plan.connections[index].endpoint);
        let state = &mut self.retry_states[index];
        let is_first = state.first_error.is_none();
        let (failing_since, cause) =
            state.first_error.get_or_insert_with(|| (now, error.to_owned())).clone();
        // Losing a connection that has worked is not a failed attempt.
        if is_first && self.plan.connections[index].has_replied {
            return self.reconnect(index);
        }
        state.attempts += 1;
        let has_tried_all = state.attempts.is_multiple_of(self.plan.address.failover_count());
        if !has_tried_all {
            return self.reconnect(index);
        }
        if now - failing_since < self.plan.reconnect_for {
            state.retry_at = Some(now + RETRY_BACKOFF);
            return Ok(());
        }
        let error = if is_first { "the server closes connections without replying" } else { error };
        let target = self.plan.address.name();
        Err(TargetError::ConnectionLost { target, cause, retry_error: error.to_owned() })
    }

    /// Removes a connection from all queues and from epoll.
    fn deregister(&mut self, index: usize) {
        self.lanes.ready(self.plan.connections[index].endpoint).retain(|&it| it != index);
        self.unflushed.retain(|&it| it != index);
        let connection = &mut self.plan.connections[index];
        // After a failed attempt, the socket is no longer registered.
        let _ = epoll::delete(&self.epoll, &connection.stream.socket);
        connection.is_ready = false;
    }

    /// Connects to the next ready server, or to the next one if none is ready. With routing by
    /// slot, a connection keeps its server.
    fn reconnect(&mut self, index: usize) -> Result<(), TargetError> {
        self.retry_states[index].retry_at = None;
        let Address { readiness, endpoints, .. } = &*self.plan.address;
        let previous = self.plan.connections[index].endpoint;
        let next = |step: usize| (previous + step) % endpoints.len();
        let endpoint = if self.plan.address.routes_by_slot() {
            previous
        } else {
            let ready = (1..=endpoints.len()).map(next).find(|&it| readiness.is_ready(it));
            ready.unwrap_or_else(|| next(1))
        };
        match Connection::start_connect(&self.plan.address, endpoint) {
            Ok(connection) => {
                self.plan.connections[index] = connection;
                self.register(index)
            }
            Err(error) => {
                self.plan.connections[index].endpoint = endpoint;
                self.plan.connections[index].has_replied = false;
                self.retry(index, &error.to_string(), Instant::now())
            }
        }
    }
}
