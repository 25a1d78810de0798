//! TLS for client connections: the layer between their sockets and their sessions.
//!
//! A TLS handshake costs as much as thousands of requests, so each event loop iteration advances
//! only one, after serving all other clients.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant, SystemTime};

use crate::config::TlsConfig;
use crate::error::OpenError;
use crate::runtime::sockets::tls::{Identity, TlsConnection, load_identity, user_names};
use crate::server::Server;
use crate::server::session::{Phase, Session, Transport};
use crate::server::state::ServerState;

/// Time allowed for the TLS handshake, and for authenticating.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct TlsListener {
    identity: Identity,
    /// The listening address, with its assigned port.
    pub(crate) address: SocketAddr,
}

impl TlsListener {
    /// Returns the expiry of the node's certificate as a Unix time in seconds.
    pub(crate) fn certificate_expiry(&self) -> u64 {
        let since = self.identity.expires_at().duration_since(SystemTime::UNIX_EPOCH);
        since.unwrap_or_default().as_secs()
    }

    /// Loads the node's certificate and starts listening. Returns `None` if no address is
    /// configured.
    pub(crate) fn open(config: &TlsConfig) -> Result<Option<(Self, OwnedFd)>, OpenError> {
        let Some(address) = config.address else { return Ok(None) };
        let option = "tls_listen";
        let identity =
            load_identity(config).map_err(|problem| OpenError::Option { option, problem })?;
        let listener = crate::runtime::sockets::listen::listen(address, option)?;
        let listen_error =
            |source| OpenError::Listen { address: address.to_string(), option, source };
        let address = listener.local_addr().map_err(listen_error)?;
        Ok(Some((Self { identity, address }, listener.into())))
    }

    /// Creates the TLS state for a new client.
    #[allow(unreachable_code, reason = "a build without TLS has no such listener")]
    pub(crate) fn accept(&self, now: Instant) -> Box<TlsConnection> {
        Box::new(self.identity.accept(now))
    }
}

impl Server {
    /// Advances the handshake of one client. Returns true if there was one.
    pub(crate) fn advance_handshake(&mut self, state: &mut ServerState) -> bool {
        let Some(id) = self.handshakes.pop_front() else { return false };
        let Some(mut session) = self.take_session(id) else { return true };
        session.replies.acquire_buffer(&mut self.buffer_pool);
        let ciphertext = std::mem::take(&mut session.input);
        let plaintext = decrypt(&mut session, &ciphertext);
        if !session.transport.is_handshaking() {
            authenticate_by_certificate(&mut session, state);
        }
        if std::mem::take(&mut session.is_paused) {
            self.ring.resume(id);
        }
        let pause = session.receive(state, &plaintext, &mut self.receive_pool);
        self.finish_receive(session, ciphertext.len(), pause);
        true
    }

    /// Queues a client that has new handshake data in its input buffer, and stops reading from it
    /// until that is handled.
    pub(super) fn queue_handshake(&mut self, session: &mut Session) {
        if !session.transport.is_handshaking() || session.input.is_empty() {
            return;
        }
        let id = session.connection;
        if !std::mem::replace(&mut session.is_paused, true) {
            self.ring.pause(id);
        }
        if !self.handshakes.contains(&id) {
            self.handshakes.push_back(id);
        }
    }
}

impl Transport {
    pub(crate) fn is_handshaking(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_handshaking())
    }

    /// Returns true if the client has sent a TLS close notification.
    pub(super) fn has_close_notify(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.peer_has_closed())
    }

    /// Encrypts replies, if the client uses TLS.
    pub(super) fn encrypt(&mut self, replies: Vec<u8>) -> Vec<u8> {
        match &mut self.tls {
            None => replies,
            Some(tls) => tls.encrypt(&replies),
        }
    }

    /// Returns true if TLS has protocol data of its own to send.
    pub(crate) fn has_tls_output(&self) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.has_output())
    }
}

/// Authenticates a client as the user named in its certificate.
fn authenticate_by_certificate(session: &mut Session, state: &ServerState) {
    let (tls, users) = (session.transport.tls.as_deref(), &state.shared.users);
    let Some(names) = tls.and_then(|tls| user_names(tls, state.settings.tls.user)) else { return };
    let (name, user) = users.of_certificate(&names);
    session.client.certificate_user = Some(name);
    session.client.is_authenticated = user.is_some();
    if let Some(user) = user {
        session.client.user = user;
    }
}

/// Decrypts received bytes, if the client uses TLS.
pub(super) fn decrypt<'b>(session: &mut Session, bytes: &'b [u8]) -> Cow<'b, [u8]> {
    let Some(tls) = &mut session.transport.tls else { return Cow::Borrowed(bytes) };
    let mut plaintext = Vec::with_capacity(bytes.len());
    if session.phase == Phase::Serving
        && let Err(error) = tls.decrypt(bytes, &mut plaintext)
    {
        tracing::debug!(client = %session.client.address, %error, "TLS failed");
        session.phase = Phase::Closing;
    }
    Cow::Owned(plaintext)
}

/// Takes the TLS output that is not part of a reply: handshake messages and the final close
/// notification, which is sent once.
pub(super) fn take_tls_output(session: &mut Session) -> Option<Vec<u8>> {
    let should_close = session.is_drained()
        && (session.phase != Phase::Serving || (session.is_eof && session.input.is_empty()));
    let tls = session.transport.tls.as_mut()?;
    if should_close {
        tls.close();
    }
    tls.has_output().then(|| tls.take_output())
}
