//! The mutual authentication handshake at the start of a connection between two nodes.
//!
//! ```text
//!  initiator                                        responder
//!     | introduction: key, ephemeral, nonce, hello     |
//!     |----------------------------------------------->|  checks trust
//!     | introduction, signature                        |
//!     |<-----------------------------------------------|
//!     | signature                                      |
//!     |----------------------------------------------->|  peer, keys
//!   peer, keys
//! ```
//!
//! The message format is documented in `introduction.rs`. Each message is the body of a checksummed
//! frame, and all later frames are authenticated with the session keys. A node that rejects its
//! peer sends the reason ([`Refusal::encode`]) instead of its next message.
//!
//! # The signed transcript
//!
//! Each end signs the hash of both introductions together with its role. The hash covers the
//! version, the roles, the cluster name, the target, and both ends' public keys, ephemeral keys,
//! nonces and hellos. Both ephemeral keys are fresh, so a signature cannot be replayed on another
//! connection, and modifying any byte in transit invalidates one of the signatures.
//!
//! The session keys, one per direction, are derived from the Diffie-Hellman secret of the ephemeral
//! keys and from the same hash.
//!
//! # Cost of unauthenticated peers
//!
//! A key that is not in the trust list is rejected before any cryptographic work. With
//! certificates, rejection costs one signature verification. A peer that presents another node's
//! trusted key makes the responder sign once and is rejected at the proof. No state outside the
//! handshake changes until it completes, so a replayed message has no effect.

use std::fmt;
use std::mem;

use x25519_dalek::{PublicKey as EphemeralPublic, StaticSecret};

use super::introduction::{Hello, Introduction, Kind, decode_proof, encode_proof, take_signature};
use super::key::Digest;
use super::public_key::PublicKey;
use super::refusal::Refusal;
use super::trust::{Mode, Security};
use super::{Credentials, is_cluster_name};
use crate::model::MemberId;

/// BLAKE3 key derivation contexts, one per purpose.
const EPHEMERAL: &str = "gridkv 1 handshake, ephemeral secret";
const NONCE: &str = "gridkv 1 handshake, nonce";
const TRANSCRIPT: &str = "gridkv 1 handshake, both introductions";
const SIGNED_BY_INITIATOR: &str = "gridkv 1 handshake, signed by the initiator";
const SIGNED_BY_RESPONDER: &str = "gridkv 1 handshake, signed by the responder";
const TO_RESPONDER: &str = "gridkv 1 handshake, frames from the initiator";
const TO_INITIATOR: &str = "gridkv 1 handshake, frames from the responder";

/// One end of a handshake.
pub struct Handshake {
    state: State,
}

enum State {
    /// The responder waits for the initiator's introduction.
    AwaitInitiator {
        hello: Hello,
        random: [u8; 32],
        target: u16,
    },
    /// The initiator waits for the responder's introduction.
    AwaitResponder {
        hello: Hello,
        target: u16,
        secret: StaticSecret,
        introduction: Vec<u8>,
    },
    /// The responder waits for the initiator's proof.
    AwaitProof {
        secret: StaticSecret,
        transcript: Digest,
        peer: Introduction,
    },
    Closed,
}

/// The next step of a handshake.
#[derive(Debug)]
pub enum Step {
    /// Send this message and wait for the reply.
    Send(Vec<u8>),
    /// The handshake is complete. After `send`, if present, frames use the session keys.
    Finished {
        /// The last message to send.
        send: Option<Vec<u8>>,
        /// The identity of the peer.
        peer: Peer,
    },
}

/// The other end of a connection. Its identity is authenticated only if signing is enabled.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Identity of the node.
    pub id: MemberId,
    /// Public key of the node.
    pub key: PublicKey,
    /// The node's description of itself.
    pub hello: Hello,
    /// The session keys; `None` without signing.
    pub keys: Option<SessionKeys>,
}

/// The session keys of a connection, as seen from one end.
#[derive(Clone, PartialEq, Eq)]
pub struct SessionKeys {
    /// The key for frames that this end sends.
    pub send: [u8; 32],
    /// The key for frames that this end receives.
    pub receive: [u8; 32],
}

impl fmt::Debug for SessionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionKeys(..)")
    }
}

impl fmt::Debug for Handshake {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.state {
            State::AwaitInitiator { .. } => "Handshake(await initiator)",
            State::AwaitResponder { .. } => "Handshake(await responder)",
            State::AwaitProof { .. } => "Handshake(await proof)",
            State::Closed => "Handshake(over)",
        })
    }
}

impl Handshake {
    /// Starts a handshake as the end that connected to shard `target` of the peer, and returns the
    /// first message. `random` must never be reused.
    ///
    /// # Panics
    ///
    /// Panics if the cluster name is invalid: see [`Credentials::validate`].
    #[must_use]
    pub fn initiate(
        local: &Credentials,
        hello: Hello,
        random: [u8; 32],
        target: u16,
    ) -> (Self, Vec<u8>) {
        let (secret, introduction) = introduce(local, Kind::Initiator, hello, &random, target);
        let state =
            State::AwaitResponder { hello, target, secret, introduction: introduction.clone() };
        (Self { state }, introduction)
    }

    /// Starts a handshake as the end that accepted a connection for shard `target`. `random` must
    /// never be reused.
    ///
    /// # Panics
    ///
    /// Panics if the cluster name is invalid: see [`Credentials::validate`].
    pub fn respond(local: &Credentials, hello: Hello, random: [u8; 32], target: u16) -> Self {
        assert!(is_cluster_name(&local.cluster));
        Self { state: State::AwaitInitiator { hello, random, target } }
    }

    /// Returns the initiator's description of itself, which is validated but not authenticated yet.
    /// This is useful when the initiator closes the connection as soon as it has identified the
    /// responder.
    pub const fn claimed_hello(&self) -> Option<&Hello> {
        match &self.state {
            State::AwaitProof { peer, .. } => Some(&peer.hello),
            _ => None,
        }
    }

    /// Returns the identity that the initiator claims, like [`Handshake::claimed_hello`].
    pub fn claimed_id(&self) -> Option<MemberId> {
        match &self.state {
            State::AwaitProof { peer, .. } => Some(peer.key.id()),
            _ => None,
        }
    }

    /// Handles the peer's next message. `local` must be the same in every call.
    ///
    /// # Errors
    ///
    /// Returns a [`Refusal`] if the handshake has failed. Send it to the peer ([`Refusal::encode`])
    /// and close the connection.
    pub fn on_message(&mut self, local: &Credentials, bytes: &[u8]) -> Result<Step, Refusal> {
        let state = mem::replace(&mut self.state, State::Closed);
        if let Some(reason) = Refusal::decode(bytes) {
            return Err(Refusal::ByPeer(reason));
        }
        match state {
            State::AwaitInitiator { hello, random, target } => {
                let (step, state) = reply_to_initiator(local, hello, &random, target, bytes)?;
                self.state = state;
                Ok(step)
            }
            State::AwaitResponder { hello, target, secret, introduction } => {
                reply_to_responder(local, &hello, target, &secret, &introduction, bytes)
            }
            State::AwaitProof { secret, transcript, peer } => {
                verify_proof(local, &secret, &transcript, &peer, bytes)
            }
            State::Closed => Err(Refusal::Malformed),
        }
    }
}

/// Builds the responder's reply to the initiator's introduction.
fn reply_to_initiator(
    local: &Credentials,
    hello: Hello,
    random: &[u8; 32],
    target: u16,
    bytes: &[u8],
) -> Result<(Step, State), Refusal> {
    let (peer, rest) = Introduction::decode(Kind::Initiator, bytes)?;
    if !rest.is_empty() {
        return Err(Refusal::Malformed);
    }
    verify_peer(local, &hello, target, &peer)?;
    let (secret, mut message) = introduce(local, Kind::Responder, hello, random, target);
    let transcript = transcript(bytes, &message);
    if local.security.is_signing() {
        message.extend(local.identity.sign(&signing_digest(SIGNED_BY_RESPONDER, &transcript)));
    }
    Ok((Step::Send(message), State::AwaitProof { secret, transcript, peer }))
}

/// Verifies the responder's introduction and builds the initiator's proof.
fn reply_to_responder(
    local: &Credentials,
    hello: &Hello,
    target: u16,
    secret: &StaticSecret,
    introduction: &[u8],
    bytes: &[u8],
) -> Result<Step, Refusal> {
    let (peer, rest) = Introduction::decode(Kind::Responder, bytes)?;
    let signature = take_signature(peer.mode, rest)?;
    verify_peer(local, hello, target, &peer)?;
    let transcript = transcript(introduction, &bytes[..bytes.len() - rest.len()]);
    let mode = local.security.mode();
    let Some(signature) = signature else {
        let send = Some(encode_proof(mode, None));
        return Ok(Step::Finished { send, peer: to_peer(&peer, None) });
    };
    if !peer.key.verify(&signing_digest(SIGNED_BY_RESPONDER, &transcript), &signature) {
        return Err(Refusal::BadSignature);
    }
    let keys = initiator_keys(secret, &peer, &transcript)?;
    let proof = local.identity.sign(&signing_digest(SIGNED_BY_INITIATOR, &transcript));
    let send = Some(encode_proof(mode, Some(proof)));
    Ok(Step::Finished { send, peer: to_peer(&peer, Some(keys)) })
}

/// Verifies the initiator's proof on the responder.
fn verify_proof(
    local: &Credentials,
    secret: &StaticSecret,
    transcript: &Digest,
    peer: &Introduction,
    bytes: &[u8],
) -> Result<Step, Refusal> {
    let signs = peer.mode.is_signed();
    // The introduction was already checked, but this node's settings may have changed since.
    if signs != local.security.is_signing() {
        return Err(Refusal::Security { signs });
    }
    let Some(signature) = decode_proof(peer.mode, bytes)? else {
        return Ok(Step::Finished { send: None, peer: to_peer(peer, None) });
    };
    if !peer.key.verify(&signing_digest(SIGNED_BY_INITIATOR, transcript), &signature) {
        return Err(Refusal::BadSignature);
    }
    let initiator = initiator_keys(secret, peer, transcript)?;
    let keys = SessionKeys { send: initiator.receive, receive: initiator.send };
    Ok(Step::Finished { send: None, peer: to_peer(peer, Some(keys)) })
}

/// Validates the peer's introduction. The most expensive check comes last.
fn verify_peer(
    local: &Credentials,
    hello: &Hello,
    target: u16,
    peer: &Introduction,
) -> Result<(), Refusal> {
    if peer.cluster != local.cluster {
        return Err(Refusal::WrongCluster { name: peer.cluster.clone() });
    }
    let signs = peer.mode.is_signed();
    if signs != local.security.is_signing() {
        return Err(Refusal::Security { signs });
    }
    if peer.target != target {
        return Err(Refusal::WrongShard { target: peer.target });
    }
    if peer.key.id() == local.identity.id() {
        return Err(Refusal::SameKey);
    }
    if let Security::Sign(trust) = &local.security {
        trust.verify_peer(peer.key, peer.certificate, &local.cluster)?;
    }
    // A node that belongs to no cluster yet has ID 0 and may connect to any.
    let cluster_id = peer.hello.cluster_id;
    if cluster_id != hello.cluster_id && cluster_id != 0 && hello.cluster_id != 0 {
        return Err(Refusal::WrongClusterId { cluster_id });
    }
    Ok(())
}

/// Creates one end's ephemeral secret and its introduction.
fn introduce(
    local: &Credentials,
    kind: Kind,
    hello: Hello,
    random: &[u8; 32],
    target: u16,
) -> (StaticSecret, Vec<u8>) {
    // Mixing in the node's secret keeps the key unpredictable even if the random bytes are not.
    let secret =
        blake3::derive_key(EPHEMERAL, &[&random[..], &local.identity.secret()[..]].concat());
    let secret = StaticSecret::from(secret);
    let introduction = Introduction {
        kind,
        mode: local.security.mode(),
        target,
        key: local.identity.public(),
        ephemeral: EphemeralPublic::from(&secret).to_bytes(),
        nonce: blake3::derive_key(NONCE, random),
        hello,
        cluster: local.cluster.clone(),
        certificate: local.security.certificate(),
    };
    assert_eq!(introduction.mode == Mode::Certified, introduction.certificate.is_some());
    (secret, introduction.encode())
}

/// Returns the hash of both introductions. Each determines its own length.
fn transcript(initiator: &[u8], responder: &[u8]) -> Digest {
    let mut hash = blake3::Hasher::new_derive_key(TRANSCRIPT);
    hash.update(initiator);
    hash.update(responder);
    *hash.finalize().as_bytes()
}

/// Returns the digest that the end with this role signs.
fn signing_digest(role: &str, transcript: &Digest) -> Digest {
    blake3::derive_key(role, transcript)
}

/// Derives the session keys as the initiator uses them. The responder swaps them.
fn initiator_keys(
    secret: &StaticSecret,
    peer: &Introduction,
    transcript: &Digest,
) -> Result<SessionKeys, Refusal> {
    let shared = secret.diffie_hellman(&EphemeralPublic::from(peer.ephemeral));
    if !shared.was_contributory() {
        return Err(Refusal::WeakKey);
    }
    let material = [&shared.as_bytes()[..], &transcript[..]].concat();
    let send = blake3::derive_key(TO_RESPONDER, &material);
    let receive = blake3::derive_key(TO_INITIATOR, &material);
    assert!(send != receive);
    Ok(SessionKeys { send, receive })
}

fn to_peer(peer: &Introduction, keys: Option<SessionKeys>) -> Peer {
    Peer { id: peer.key.id(), key: peer.key, hello: peer.hello, keys }
}

#[cfg(test)]
mod tests;
