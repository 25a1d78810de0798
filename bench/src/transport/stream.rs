//! A blocking stream over any transport, encrypted if nodes would encrypt it.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use gridkv_net::ring::Interest;
use gridkv_net::tls::{Nodes, Secure};
use gridkv_net::transport::{Encryption, Endpoint, Options};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::Shutdown;

const READ_BUFFER_BYTES: usize = 256 << 10;

/// One end of a stream.
pub(super) struct Stream {
    socket: OwnedFd,
    secure: Option<Secure>,
    /// Decrypted bytes that have not been read yet.
    plain: Vec<u8>,
    buffer: Vec<u8>,
}

impl Stream {
    /// Connects two endpoints. Returns the client's end and the server's.
    pub(super) fn connect(
        dialling: &Endpoint,
        own: &Options,
        accepting: &Endpoint,
        options: &Options,
        encryption: Encryption,
    ) -> io::Result<[Self; 2]> {
        let dialled = dialling.streams.dial(options.address)?;
        let flags = match dialled.ready {
            Interest::Readable => PollFlags::IN,
            Interest::Writable => PollFlags::OUT,
        };
        wait(&dialled.socket, flags)?;
        dialling.streams.finish(&dialled.socket)?;
        let accepted = loop {
            if let Some((socket, _)) = accepting.streams.accept()? {
                break socket;
            }
            wait(accepting.streams.peer_waiting(), PollFlags::IN)?;
        };
        let dialled = Arc::into_inner(dialled.socket);
        let dialled =
            dialled.ok_or_else(|| io::Error::other("the transport did not release the socket"))?;
        let is_tls = encryption == Encryption::Tls;
        let nodes = |it: &Options| Nodes::new(it.identity.secret(), &it.identity.public().0);
        let mut dialled = Self::new(dialled, is_tls.then(|| nodes(own).dial()))?;
        let mut accepted = Self::new(accepted, is_tls.then(|| nodes(options).accept()))?;
        if is_tls {
            // Alternate between the ends, because each blocks on the other's last message.
            dialled.write(&[])?;
            accepted.receive()?;
            dialled.shake_hands()?;
            accepted.shake_hands()?;
        }
        Ok([dialled, accepted])
    }

    fn shake_hands(&mut self) -> io::Result<()> {
        while self.secure.as_ref().is_some_and(Secure::is_handshaking) {
            self.receive()?;
        }
        Ok(())
    }

    fn new(socket: OwnedFd, secure: Option<Secure>) -> io::Result<Self> {
        rustix::io::ioctl_fionbio(&socket, false)?;
        Ok(Self { socket, secure, plain: Vec::new(), buffer: vec![0; READ_BUFFER_BYTES] })
    }

    pub(super) fn write(&mut self, message: &[u8]) -> io::Result<()> {
        match &mut self.secure {
            None => self.send(message),
            Some(secure) => {
                let sealed = secure.seal(message);
                self.send(&sealed)
            }
        }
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
        let Some(secure) = &mut self.secure else {
            self.plain.extend_from_slice(&self.buffer[..len]);
            return Ok(len);
        };
        secure.open(&self.buffer[..len], &mut self.plain).map_err(io::Error::other)?;
        if secure.has_output() {
            let answer = secure.take_output();
            self.send(&answer)?;
        }
        Ok(len)
    }

    /// Fills `message`. Returns `false` if the stream ends first.
    pub(super) fn read(&mut self, message: &mut [u8]) -> io::Result<bool> {
        while self.plain.len() < message.len() {
            if self.receive()? == 0 {
                return Ok(false);
            }
        }
        message.copy_from_slice(&self.plain[..message.len()]);
        self.plain.drain(..message.len());
        Ok(true)
    }

    /// Reads to the end, and returns the number of bytes.
    pub(super) fn read_to_end(&mut self) -> io::Result<u64> {
        let mut bytes = 0;
        while self.receive()? > 0 {
            bytes += self.plain.len() as u64;
            self.plain.clear();
        }
        Ok(bytes)
    }
}

fn wait(descriptor: &impl AsFd, flags: PollFlags) -> io::Result<()> {
    poll(&mut [PollFd::new(descriptor, flags)], None)?;
    Ok(())
}
