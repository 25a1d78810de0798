//! Receiving data, into the ring's buffers or into the owner's.
//!
//! # Invariants
//!
//! - A connection has at most one receive or poll armed. A new mode takes effect after the final
//!   completion of the old one, so bytes arrive in order.
//! - Only a buffered receive reports the end of the input.

use std::os::fd::AsRawFd;

use rustix::io::Errno;
use rustix::net::RecvFlags;

use super::conn::{ReceiveMode, ReceiveState};
use super::request::{Completion, Request};
use super::{ConnectionId, DataRing, Event, Interest, Operation, Received, user_data};

impl DataRing {
    /// Stops reading from a connection. Data that the kernel has already placed in buffers is still
    /// delivered.
    pub fn pause(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(id) else { return };
        connection.wants_input = false;
        if connection.receive_state == ReceiveState::Armed {
            connection.receive_state = ReceiveState::Cancelling;
            connection.in_flight += 1;
            self.push(Request::Cancel(user_data(Operation::Receive, id)), Operation::Cancel, id);
        }
    }

    /// Resumes reading from a paused connection.
    pub fn resume(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(id) else { return };
        connection.wants_input = true;
        if connection.receive_state == ReceiveState::Paused && !connection.is_closing {
            self.arm_receive(id);
        }
    }

    /// Changes how a connection receives. Events of the previous mode may still follow.
    pub fn set_receive_mode(&mut self, id: ConnectionId, mode: ReceiveMode) {
        let Some(connection) = self.connections.get_mut(id) else { return };
        let mode = if connection.has_direct_ended { ReceiveMode::Buffered } else { mode };
        if std::mem::replace(&mut connection.mode, mode) != mode && connection.wants_input {
            self.pause(id);
            self.resume(id);
        }
    }

    /// Reads into a non-empty `buffer` with one system call, in response to [`Event::Readable`].
    /// Returns the number of bytes, which is 0 if none are available. If the input has ended,
    /// [`Event::Eof`] follows.
    pub fn read(&mut self, id: ConnectionId, buffer: &mut [u8]) -> usize {
        let connection = self.connections.get_mut(id);
        let Some(connection) = connection.filter(|it| it.armed_mode == ReceiveMode::Direct) else {
            return 0;
        };
        match rustix::net::recv(&connection.socket, buffer, RecvFlags::DONTWAIT) {
            Ok((len @ 1.., _)) => return len,
            Err(Errno::AGAIN | Errno::INTR) => {}
            Ok(_) | Err(_) => {
                connection.has_direct_ended = true;
                self.set_receive_mode(id, ReceiveMode::Buffered);
            }
        }
        0
    }

    pub(super) fn on_receive(&mut self, id: ConnectionId, entry: &Completion) -> Option<Event> {
        let Completion { result, buffer, has_more, .. } = *entry;
        let mut received = buffer.map(|buffer| {
            let len = u32::try_from(result).unwrap_or(0);
            Received { connection: id, buffer: self.buffers.take(buffer, len) }
        });
        if let Some(unused) = received.take_if(|_| result < 0) {
            // A buffer that the kernel reports together with an error is empty.
            self.recycle(unused);
        }
        let connection = self.connections.get_mut(id).expect("a slot outlives its operations");
        if connection.armed_mode == ReceiveMode::Direct {
            return self.on_poll(id, result);
        }
        let is_closing = connection.is_closing;
        if !has_more {
            connection.in_flight -= 1;
            connection.receive_state = match -result {
                libc::ENOBUFS | libc::EINTR | libc::EAGAIN | libc::ENOMEM => ReceiveState::Starved,
                errno if errno == libc::ECANCELED || result > 0 => ReceiveState::Paused,
                _ => ReceiveState::Ended,
            };
            match connection.receive_state {
                ReceiveState::Starved => self.starved.push_back(id),
                ReceiveState::Paused if connection.wants_input && !is_closing => {
                    self.arm_receive(id);
                }
                ReceiveState::Ended if !is_closing => return Some(Event::Eof(id)),
                _ => {}
            }
        }
        if is_closing {
            if let Some(received) = received {
                self.recycle(received);
            }
            return self.free_if_idle(id);
        }
        received.map(Event::Received)
    }

    /// Handles the completion of a poll in [`ReceiveMode::Direct`].
    fn on_poll(&mut self, id: ConnectionId, result: i32) -> Option<Event> {
        let connection = self.connections.get_mut(id).expect("a slot outlives its operations");
        connection.in_flight -= 1;
        connection.receive_state = ReceiveState::Paused;
        if connection.is_closing {
            return self.free_if_idle(id);
        }
        if result < 0 && result != -libc::ECANCELED {
            connection.has_direct_ended = true;
            connection.mode = ReceiveMode::Buffered;
        }
        if !connection.wants_input {
            return None;
        }
        let is_readable = result >= 0 && connection.mode == ReceiveMode::Direct;
        self.arm_receive(id);
        is_readable.then_some(Event::Readable(id))
    }

    /// Starts receiving on a paused connection.
    pub(super) fn arm_receive(&mut self, id: ConnectionId) {
        let Some(connection) = self.connections.get_mut(id) else { return };
        assert_eq!(connection.receive_state, ReceiveState::Paused);
        connection.receive_state = ReceiveState::Armed;
        connection.armed_mode = connection.mode;
        connection.in_flight += 1;
        let socket = connection.socket.as_raw_fd();
        let request = match connection.mode {
            ReceiveMode::Buffered => Request::Receive(socket),
            ReceiveMode::Direct => Request::Poll(socket, Interest::Readable),
        };
        self.push(request, Operation::Receive, id);
    }
}
