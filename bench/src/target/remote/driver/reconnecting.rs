//! Connections that end, hang, or are not wanted by their servers any more.

use std::time::{Duration, Instant};

use rustix::event::epoll;

use super::{Address, Connection, Driver, Failure};

/// Time limit for a connection to become usable.
const GREETING_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause after none of the servers could be reached.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The state of a connection whose server could not be reached, or has closed it.
#[derive(Clone, Debug, Default)]
pub(super) struct Trouble {
    /// Number of attempts since the last reply.
    attempts: usize,
    /// The time and the text of the first error.
    first: Option<(Instant, String)>,
    /// The time of the next attempt, after all servers were tried.
    retry_at: Option<Instant>,
}

impl Driver<'_> {
    /// Gives up connections that are late, and retries those that were given up.
    pub(super) fn look_after(&mut self, now: Instant) -> Result<(), Failure> {
        for index in 0..self.plan.connections.len() {
            let connection = &self.plan.connections[index];
            if self.troubles[index].retry_at.is_some_and(|at| now >= at) {
                self.reconnect(index)?;
                continue;
            }
            if connection.is_usable() && connection.in_flight.is_empty() && !self.is_welcome(index)
            {
                self.replace(index)?;
                continue;
            }
            let is_late = |limit| {
                let oldest = connection.in_flight.front();
                oldest.is_some_and(|it| now.saturating_duration_since(it.sent_at) > limit)
            };
            let age = now.saturating_duration_since(connection.opened_at);
            if !connection.is_usable() && !self.is_resting(index) && age > GREETING_TIMEOUT {
                self.lose(index, "it does not answer")?;
                continue;
            }
            if let Some(limit) = self.plan.request_timeout.filter(|limit| is_late(*limit)) {
                self.lose(index, &format!("no reply for {} s", limit.as_secs_f64()))?;
            }
        }
        Ok(())
    }

    /// Whether connection `index` has ended, and was not replaced yet.
    pub(super) fn is_resting(&self, index: usize) -> bool {
        self.troubles[index].retry_at.is_some()
    }

    /// Whether the server of connection `index` accepts clients, or none does.
    pub(super) fn is_welcome(&self, index: usize) -> bool {
        let Address { readiness, endpoints, .. } = &*self.plan.address;
        readiness.is_set(self.plan.connections[index].endpoint)
            || !(0..endpoints.len()).any(|it| readiness.is_set(it))
    }

    /// Replaces a connection that has ended by one to the next server. If it has ended without any
    /// reply, this counts as a failed attempt.
    pub(super) fn lose(&mut self, index: usize, cause: &str) -> Result<(), Failure> {
        let now = Instant::now();
        self.recorder.errors.lost_connections += 1;
        self.give_up(index, now);
        self.fail(index, cause, now)
    }

    fn fail(&mut self, index: usize, cause: &str, now: Instant) -> Result<(), Failure> {
        self.forsake(index);
        let connection = &self.plan.connections[index];
        let trouble = &mut self.troubles[index];
        let is_first = trouble.first.is_none();
        let (since, first) = trouble.first.get_or_insert_with(|| (now, cause.to_owned())).clone();
        trouble.attempts += usize::from(!is_first || !connection.has_replied);
        let server_count = self.plan.address.alternative_count();
        if trouble.attempts > 0 && trouble.attempts.is_multiple_of(server_count) {
            if now - since >= self.plan.reconnect_for {
                let again = if is_first {
                    "it ends connections without a reply".to_owned()
                } else {
                    cause.to_owned()
                };
                let target = self.plan.address.name();
                return Err(Failure::Died { target, cause: first, again });
            }
            trouble.retry_at = Some(now + RETRY_PAUSE);
            return Ok(());
        }
        self.reconnect(index)
    }

    /// Removes a connection from all lists, and stops its events.
    fn forsake(&mut self, index: usize) {
        self.lanes.ready(self.plan.connections[index].endpoint).retain(|&it| it != index);
        self.unflushed.retain(|&it| it != index);
        let connection = &mut self.plan.connections[index];
        let _ = epoll::delete(&self.epoll, &connection.stream.socket);
        connection.is_ready = false;
    }

    /// Replaces a connection to a server that does not accept clients any more. It has no
    /// outstanding requests.
    fn replace(&mut self, index: usize) -> Result<(), Failure> {
        self.forsake(index);
        self.reconnect(index)
    }

    /// Connects to the next server that accepts clients.
    fn reconnect(&mut self, index: usize) -> Result<(), Failure> {
        self.troubles[index].retry_at = None;
        let Address { readiness, endpoints, .. } = &*self.plan.address;
        let before = self.plan.connections[index].endpoint;
        let steps =
            if self.plan.address.alternative_count() == 1 { 0..=0 } else { 1..=endpoints.len() };
        let mut others = steps.map(|step| (before + step) % endpoints.len());
        let endpoint = others.clone().find(|it| readiness.is_set(*it)).or_else(|| others.next());
        let endpoint = endpoint.expect("there is a server");
        match Connection::start(&self.plan.address, &self.plan.commands, endpoint) {
            Ok(connection) => {
                self.plan.connections[index] = connection;
                self.watch(index)
            }
            Err(error) => {
                self.plan.connections[index].endpoint = endpoint;
                self.plan.connections[index].has_replied = false;
                self.fail(index, &error.to_string(), Instant::now())
            }
        }
    }
}
