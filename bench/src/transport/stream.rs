//! A blocking stream over any transport, encrypted if nodes would encrypt it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use gridkv_net::ring::Interest;
use gridkv_net::tls::{NodeTls, TlsConnection};
use gridkv_net::transport::{Encryption, Endpoint, Options};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::Shutdown;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// An endpoint and the options with which it was opened.
pub(super) struct Peer {
    pub(super) endpoint: Endpoint,
    pub(super) options: Options,
}

/// One end of a stream.
pub(super) struct Stream {
    socket: OwnedFd,
    tls: Option<TlsConnection>,
    /// Decrypted bytes that have not been read yet.
    plaintext: Vec<u8>,
    buffer: Vec<u8>,
}

impl Stream {
    /// Connects two endpoints. Returns the client's end and the server's.
    pub(super) fn connect(
        client: &Peer,
        server: &Peer,
        encryption: Encryption,
    ) -> io::Result<[Self; 2]> {
        let dialed = client.endpoint.streams.dial(server.options.address)?;
        let flags = match dialed.interest {
            Interest::Readable => PollFlags::IN,
            Interest::Writable => PollFlags::OUT,
        };
        wait(&dialed.socket, flags)?;
        client.endpoint.streams.finish_dial(&dialed.socket)?;
        let accepted = loop {
            if let Some((socket, _)) = server.endpoint.streams.accept()? {
                break socket;
            }
            wait(server.endpoint.streams.accept_fd(), PollFlags::IN)?;
        };
        let dialed = Arc::into_inner(dialed.socket);
        let dialed =
            dialed.ok_or_else(|| io::Error::other("the transport did not release the socket"))?;
        if encryption != Encryption::Tls {
            return Ok([Self::new(dialed, None)?, Self::new(accepted, None)?]);
        }
        let tls_config = |it: &Options| NodeTls::new(it.identity.secret(), &it.identity.public().0);
        let mut dialed = Self::new(dialed, Some(tls_config(&client.options).dial()))?;
        let mut accepted = Self::new(accepted, Some(tls_config(&server.options).accept()))?;
        // An empty write sends the client's first handshake message. Then alternate between the
        // ends, because each blocks on the other's last message.
        dialed.write(&[])?;
        accepted.receive()?;
        dialed.finish_handshake()?;
        accepted.finish_handshake()?;
        Ok([dialed, accepted])
    }

    fn finish_handshake(&mut self) -> io::Result<()> {
        while self.tls.as_ref().is_some_and(TlsConnection::is_handshaking) {
            self.receive()?;
        }
        Ok(())
    }

    fn new(socket: OwnedFd, tls: Option<TlsConnection>) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, false)?;
        Ok(Self { socket, tls, plaintext: Vec::new(), buffer: vec![0; READ_BUFFER_BYTES] })
    }

    pub(super) fn write(&mut self, message: &[u8]) -> io::Result<()> {
        let ciphertext = self.tls.as_mut().map(|tls| tls.encrypt(message));
        self.send(ciphertext.as_deref().unwrap_or(message))
    }

    fn send(&self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let sent = rustix::io::write(&self.socket, bytes)?;
            bytes = &bytes[sent..];
        }
        Ok(())
    }

    /// Shuts down the write side of the stream.
    pub(super) fn finish(&mut self) -> io::Result<()> {
        Ok(rustix::net::shutdown(&self.socket, Shutdown::Write)?)
    }

    /// Reads once from the socket. Returns the byte count before decryption, or 0 at the end of the
    /// stream.
    fn receive(&mut self) -> io::Result<usize> {
        let len = rustix::io::read(&self.socket, &mut *self.buffer)?;
        let Some(tls) = &mut self.tls else {
            self.plaintext.extend_from_slice(&self.buffer[..len]);
            return Ok(len);
        };
        tls.decrypt(&self.buffer[..len], &mut self.plaintext).map_err(io::Error::other)?;
        if tls.has_output() {
            let output = tls.take_output();
            self.send(&output)?;
        }
        Ok(len)
    }

    /// Fills `message`. Returns `false` if the stream ends first.
    pub(super) fn read(&mut self, message: &mut [u8]) -> io::Result<bool> {
        while self.plaintext.len() < message.len() {
            if self.receive()? == 0 {
                return Ok(false);
            }
        }
        message.copy_from_slice(&self.plaintext[..message.len()]);
        self.plaintext.drain(..message.len());
        Ok(true)
    }

    /// Reads to the end, and returns the number of bytes.
    pub(super) fn read_to_end(&mut self) -> io::Result<u64> {
        let mut bytes = 0;
        while self.receive()? > 0 {
            bytes += self.plaintext.len() as u64;
            self.plaintext.clear();
        }
        Ok(bytes)
    }
}

fn wait(descriptor: &impl AsFd, flags: PollFlags) -> io::Result<()> {
    poll(&mut [PollFd::new(descriptor, flags)], None)?;
    Ok(())
}
