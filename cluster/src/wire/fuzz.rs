//! Feeds arbitrary and corrupted bytes to each decoder in this module: see [`crate::fuzz`].

use super::anti_entropy::{ComparisonReply, ComparisonRequest};
use super::call::{Call, CallReply};
use super::frame::FrameReader;
use super::message::{self, Message};
use super::preamble;
use crate::fuzz::{self, Corpus, Source};
use crate::leader;
use crate::model::archive::Packed;
use crate::model::mutation::{self, Mutation};

/// Returns the bytes of each sample message.
fn samples() -> Vec<Vec<u8>> {
    let decode_hex = |line: &str| -> Vec<u8> {
        let digits = line.rsplit(' ').next().unwrap_or_default().as_bytes();
        let byte = |pair: &[u8; 2]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16);
        digits.as_chunks().0.iter().map(|pair| byte(pair).unwrap()).collect()
    };
    include_str!("samples.txt").lines().map(decode_hex).collect()
}

/// Decodes a mutation as each payload that a message can carry in it.
fn decode_comparison(mutation: &Mutation<'_>) {
    if let Ok(request) = ComparisonRequest::decode(mutation) {
        let bytes = request.encode();
        assert_eq!(ComparisonRequest::decode(&mutation::access(&bytes).unwrap()), Ok(request));
    }
    let _ = ComparisonReply::decode(mutation);
}

fn run_decoders(bytes: &[u8]) {
    if let Some(bytes) = bytes.first_chunk() {
        let _ = preamble::Preamble::decode(bytes);
    }
    let _ = (Call::decode(bytes), CallReply::decode(bytes));
    let mut rest = bytes;
    if let Some(message) = leader::Message::unpack(&mut rest) {
        let mut packed = Vec::new();
        message.pack(&mut packed);
        assert_eq!(packed.len(), bytes.len() - rest.len());
        assert_eq!(leader::Message::unpack(&mut &packed[..]), Some(message));
    }
    let _ = leader::StoredHead::expand(bytes.to_vec(), |_, _| true);
    let aligned = crate::model::archive::aligned(bytes);
    let _ = (super::pubsub::PeerMessage::access(&aligned), super::pubsub::Entry::read(bytes));
    for message in message::read(bytes) {
        if let Ok(Message::PeerRequest(_, mutation) | Message::Reply(_, Some(mutation))) = message {
            decode_comparison(&mutation);
        }
    }
    if let Ok(mutation) = mutation::access(&aligned) {
        decode_comparison(&mutation);
    }
    let mut reader = FrameReader::default();
    reader.push(bytes);
    while let Ok(Some(frame)) = reader.next_frame() {
        assert!(frame.body.len() <= bytes.len());
    }
}

#[test]
fn fuzz_arbitrary_bytes_are_a_message_or_none() {
    fuzz::run!(Corpus::Required, 4_000, 400, |source: &mut Source<'_>| run_decoders(
        &source.bytes(400)
    ));
}

#[test]
fn fuzz_damaged_messages_are_read_or_refused() {
    let samples = samples();
    fuzz::run!(Corpus::Required, 4_000, 60, |source: &mut Source<'_>| {
        let mut bytes = source.pick(&samples);
        while !source.is_empty() {
            source.maybe_corrupt(&mut bytes);
        }
        run_decoders(&bytes);
    });
}
