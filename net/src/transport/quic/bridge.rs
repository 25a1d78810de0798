//! Bridges a QUIC stream to a Unix socket whose other end a core holds.
//!
//! A bridge buffers at most one chunk per direction. If one side does not accept a chunk
//! completely, the remainder waits and nothing more is read.

use std::os::fd::OwnedFd;

use bytes::{Buf, Bytes};
use quinn_proto::{Connection, ReadError, StreamId, WriteError};
use rustix::event::epoll;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown};

use super::ERROR_CODE;

/// Maximum number of chunks that one stream copies per iteration before it yields to the others.
const CHUNK_COUNT_MAX: usize = 8;

/// When a bridge must be polled again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// When the socket or the stream is ready.
    Wait,
    /// In the next iteration.
    Yield,
    /// Never. Both directions have ended, and the bridge can be dropped.
    Done,
}

/// One stream and its socket.
pub(super) struct Bridge {
    socket: OwnedFd,
    stream: StreamId,
    /// The remaining greeting bytes at the start of the stream, which are not delivered.
    greeting_len: usize,
    /// The socket's readiness, according to the last attempt or a later event.
    is_readable: bool,
    is_writable: bool,
    /// True if the other end of the socket is closed.
    is_socket_closed: bool,
    /// Bytes read from the socket that the stream has not accepted yet.
    outgoing: Bytes,
    has_sent_all: bool,
    /// Bytes read from the stream that the socket has not accepted yet.
    incoming: Bytes,
    has_received_eof: bool,
    has_delivered_all: bool,
}

impl Bridge {
    pub(super) const fn new(socket: OwnedFd, stream: StreamId, greeting_len: usize) -> Self {
        Self {
            socket,
            stream,
            greeting_len,
            is_readable: true,
            is_writable: true,
            is_socket_closed: false,
            outgoing: Bytes::new(),
            has_sent_all: false,
            incoming: Bytes::new(),
            has_received_eof: false,
            has_delivered_all: false,
        }
    }

    pub(super) const fn stream(&self) -> StreamId {
        self.stream
    }

    /// Records the epoll events of the socket.
    pub(super) fn on_ready(&mut self, flags: epoll::EventFlags) {
        let is_socket_closed = flags.intersects(epoll::EventFlags::HUP | epoll::EventFlags::ERR);
        self.is_socket_closed |= is_socket_closed;
        self.is_readable |= is_socket_closed || flags.intersects(epoll::EventFlags::IN);
        self.is_writable |= is_socket_closed || flags.intersects(epoll::EventFlags::OUT);
    }

    /// Copies bytes in both directions. `buffer` is scratch space for this call.
    pub(super) fn pump(&mut self, connection: &mut Connection, buffer: &mut [u8]) -> Progress {
        let has_more_to_send = self.pump_out(connection, buffer);
        let has_more_to_deliver = self.pump_in(connection, buffer);
        if self.has_sent_all && self.has_delivered_all {
            Progress::Done
        } else if has_more_to_send || has_more_to_deliver {
            Progress::Yield
        } else {
            Progress::Wait
        }
    }

    /// Moves bytes from the socket to the stream. Returns whether there may be more.
    fn pump_out(&mut self, connection: &mut Connection, buffer: &mut [u8]) -> bool {
        for _ in 0..CHUNK_COUNT_MAX {
            if !self.outgoing.is_empty() {
                let mut pending = std::mem::take(&mut self.outgoing);
                pending.advance(self.write_stream(connection, &pending));
                self.outgoing = pending;
            }
            if self.has_sent_all || !self.outgoing.is_empty() || !self.is_readable {
                return false;
            }
            match rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::DONTWAIT) {
                Ok((len @ 1.., _)) => {
                    let sent = self.write_stream(connection, &buffer[..len]);
                    self.outgoing = Bytes::copy_from_slice(&buffer[sent..len]);
                }
                Err(Errno::AGAIN) => self.is_readable = false,
                Err(Errno::INTR) => {}
                // An error means that the other end was closed with unread data.
                Ok(_) | Err(_) => self.finish(connection),
            }
        }
        true
    }

    /// Writes bytes to the stream. Returns the number accepted.
    fn write_stream(&mut self, connection: &mut Connection, bytes: &[u8]) -> usize {
        match connection.send_stream(self.stream).write(bytes) {
            Ok(len) => len,
            // A `Writable` event follows when the stream accepts more.
            Err(WriteError::Blocked) => 0,
            Err(WriteError::Stopped(_) | WriteError::ClosedStream) => {
                self.stop_sending(connection);
                bytes.len()
            }
        }
    }

    /// Handles a peer that has stopped reading.
    pub(super) fn stop_sending(&mut self, connection: &mut Connection) {
        self.has_sent_all = true;
        self.outgoing = Bytes::new();
        // The stream may have ended already.
        let _ = connection.send_stream(self.stream).reset(ERROR_CODE);
        // Make writes at the other end of the socket fail.
        let _ = rustix::net::shutdown(&self.socket, Shutdown::Read);
    }

    fn finish(&mut self, connection: &mut Connection) {
        self.has_sent_all = true;
        let mut stream = connection.send_stream(self.stream);
        if stream.finish().is_err() {
            // Finishing fails if the peer has stopped the stream, which must then be reset.
            let _ = stream.reset(ERROR_CODE);
        }
    }

    /// Moves bytes from the stream to the socket. Returns whether there may be more.
    fn pump_in(&mut self, connection: &mut Connection, buffer: &mut [u8]) -> bool {
        for _ in 0..CHUNK_COUNT_MAX {
            if !self.incoming.is_empty() {
                let mut pending = std::mem::take(&mut self.incoming);
                pending.advance(self.write_socket(&pending));
                self.incoming = pending;
            }
            if self.is_socket_closed && !self.has_delivered_all {
                self.has_delivered_all = true;
                // The stream may have ended already.
                let _ = connection.recv_stream(self.stream).stop(ERROR_CODE);
            }
            if self.has_delivered_all || !self.incoming.is_empty() || !self.is_writable {
                return false;
            }
            if self.has_received_eof {
                self.has_delivered_all = true;
                let _ = rustix::net::shutdown(&self.socket, Shutdown::Write);
                return false;
            }
            let len = self.read_stream(connection, buffer);
            if len == 0 && !self.has_received_eof {
                return false;
            }
            let skipped = self.greeting_len.min(len);
            self.greeting_len -= skipped;
            let delivered = skipped + self.write_socket(&buffer[skipped..len]);
            self.incoming = Bytes::copy_from_slice(&buffer[delivered..len]);
        }
        true
    }

    /// Reads from the stream, which grants the peer flow control credit for those bytes. Returns
    /// their number.
    fn read_stream(&mut self, connection: &mut Connection, buffer: &mut [u8]) -> usize {
        let mut stream = connection.recv_stream(self.stream);
        let Ok(mut chunks) = stream.read(true) else {
            self.has_received_eof = true;
            return 0;
        };
        let mut len = 0;
        while len < buffer.len() {
            match chunks.next(buffer.len() - len) {
                Ok(Some(chunk)) => {
                    buffer[len..len + chunk.bytes.len()].copy_from_slice(&chunk.bytes);
                    len += chunk.bytes.len();
                }
                Err(ReadError::Blocked) => break,
                Ok(None) | Err(ReadError::Reset(_)) => {
                    self.has_received_eof = true;
                    break;
                }
            }
        }
        // The caller transmits in any case.
        let _ = chunks.finalize();
        len
    }

    /// Writes bytes to the socket. Returns the number accepted.
    fn write_socket(&mut self, bytes: &[u8]) -> usize {
        let mut delivered = 0;
        while delivered < bytes.len() {
            let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            match rustix::net::send(&self.socket, &bytes[delivered..], flags) {
                Ok(len) => delivered += len,
                Err(Errno::INTR) => {}
                Err(Errno::AGAIN) => {
                    self.is_writable = false;
                    break;
                }
                Err(_) => {
                    self.is_socket_closed = true;
                    return bytes.len();
                }
            }
        }
        delivered
    }
}
