//! Sending data, with at most one send in flight per connection.

use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use rustix::net::SendFlags;

use super::conn::Connection;
use super::outgoing::PendingSend;
use super::request::Completion;
use super::{ConnectionId, DataRing, Event, Operation};

/// Sends on a connection from another thread. It does not keep the connection open. The caller
/// must ensure that the ring sends nothing on the connection at the same time.
#[derive(Debug)]
pub struct RemoteSender(Weak<OwnedFd>);

impl RemoteSender {
    /// Sends with one system call that does not block. Returns the number of bytes that the kernel
    /// has accepted, which is 0 after any error.
    pub fn send(&self, bytes: &[u8]) -> usize {
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        self.0.upgrade().map_or(0, |socket| rustix::net::send(socket, bytes, flags).unwrap_or(0))
    }
}

impl DataRing {
    /// Returns a sender for another thread, unless the connection is closed.
    pub fn remote_sender(&mut self, id: ConnectionId) -> Option<RemoteSender> {
        self.connections.get_mut(id).map(|it| RemoteSender(Arc::downgrade(&it.socket)))
    }

    /// Sends all of `bytes`. [`Event::Sent`] reports when the kernel has accepted them.
    ///
    /// # Panics
    ///
    /// Panics if an earlier send of the connection is still in flight, or `bytes` is empty.
    pub fn send(&mut self, id: ConnectionId, bytes: Vec<u8>) {
        let Some(connection) = self.writable_connection(id, &bytes) else { return };
        connection.sending = Some(PendingSend::Contiguous { bytes, sent_bytes: 0 });
        self.submit_send(id);
    }

    /// Like [`DataRing::send`], for the concatenation of `parts`. Each part is dropped once the
    /// kernel has accepted it.
    ///
    /// # Panics
    ///
    /// Panics if an earlier send is still in flight, or the first part is missing or empty.
    pub fn send_parts(&mut self, id: ConnectionId, parts: Vec<Bytes>) {
        let Some(connection) = self.writable_connection(id, &parts[0]) else { return };
        connection.sending = Some(PendingSend::vectored(parts));
        self.submit_send(id);
    }

    /// Sends with a direct system call. If the kernel accepts all bytes, returns the emptied vector
    /// and no event follows. Otherwise continues like [`DataRing::send`].
    ///
    /// # Panics
    ///
    /// Panics if an earlier send of the connection is still in flight, or `bytes` is empty.
    #[must_use]
    pub fn send_now(&mut self, id: ConnectionId, mut bytes: Vec<u8>) -> Option<Vec<u8>> {
        let connection = self.writable_connection(id, &bytes)?;
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        // A persistent error recurs in the queued send, which handles it.
        let sent = rustix::net::send(&connection.socket, &bytes, flags).unwrap_or(0);
        if sent == bytes.len() {
            bytes.clear();
            return Some(bytes);
        }
        connection.sending = Some(PendingSend::Contiguous { bytes, sent_bytes: sent });
        self.submit_send(id);
        None
    }

    /// Returns the connection if it may still send.
    fn writable_connection(&mut self, id: ConnectionId, bytes: &[u8]) -> Option<&mut Connection> {
        assert!(!bytes.is_empty());
        let connection = self.connections.get_mut(id).filter(|it| !it.is_closing)?;
        assert!(connection.sending.is_none(), "one send at a time");
        Some(connection)
    }

    /// Returns true if the connection has a send in flight.
    pub fn is_sending(&mut self, id: ConnectionId) -> bool {
        self.connections.get_mut(id).is_some_and(|connection| connection.sending.is_some())
    }

    /// Returns the number of bytes of the current send that the kernel has not accepted yet.
    pub fn unsent_bytes(&mut self, id: ConnectionId) -> usize {
        let connection = self.connections.get_mut(id);
        let sending = connection.and_then(|connection| connection.sending.as_ref());
        sending.map_or(0, PendingSend::unsent_bytes)
    }

    pub(super) fn on_send(&mut self, id: ConnectionId, entry: &Completion) -> Option<Event> {
        let connection = self.connections.get_mut(id).expect("a slot outlives its operations");
        connection.in_flight -= 1;
        if connection.is_closing {
            connection.sending = None;
            return self.free_if_idle(id);
        }
        let sending = connection.sending.as_mut().expect("a send completes once");
        match usize::try_from(entry.result) {
            Ok(len) => sending.advance(len),
            Err(_) if [-libc::EINTR, -libc::EAGAIN, -libc::ENOMEM].contains(&entry.result) => {}
            Err(_) => {
                // The unsent bytes are lost, so the stream cannot continue.
                connection.sending = None;
                self.close(id);
                return None;
            }
        }
        if sending.unsent_bytes() > 0 {
            self.submit_send(id);
            return None;
        }
        connection.sending.take().map(|sent| Event::Sent(id, sent.into_buffer()))
    }

    fn submit_send(&mut self, id: ConnectionId) {
        let connection = self.connections.get_mut(id).expect("the connection is open");
        connection.in_flight += 1;
        let Connection { socket, sending, .. } = connection;
        let sending = sending.as_mut().expect("the caller has set up the send");
        let send = sending.request(socket.as_raw_fd());
        self.push(send, Operation::Send, id);
    }
}
