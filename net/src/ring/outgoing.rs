//! The bytes of a send that is in flight.

use std::collections::VecDeque;
use std::os::fd::RawFd;

use bytes::{Buf, Bytes};

use super::request::Request;

/// The kernel's limit on the parts of one message (`UIO_MAXIOV`).
const PART_COUNT_MAX: usize = 1_024;

pub(super) enum PendingSend {
    Contiguous {
        bytes: Vec<u8>,
        sent_bytes: usize,
    },
    /// Boxed, because the kernel holds the address of the header.
    Vectored(Box<Message>),
}

pub(super) struct Message {
    unsent: VecDeque<Bytes>,
    vectors: Vec<libc::iovec>,
    header: libc::msghdr,
}

impl PendingSend {
    #[expect(unsafe_code, reason = "`msghdr` has private padding on some targets")]
    pub(super) fn vectored(parts: Vec<Bytes>) -> Self {
        // SAFETY: the header consists of integers and raw pointers, for which zero is valid.
        let header = unsafe { std::mem::zeroed() };
        Self::Vectored(Box::new(Message { unsent: parts.into(), vectors: Vec::new(), header }))
    }

    pub(super) fn unsent_bytes(&self) -> usize {
        match self {
            Self::Contiguous { bytes, sent_bytes } => bytes.len() - sent_bytes,
            Self::Vectored(message) => message.unsent.iter().map(Bytes::len).sum(),
        }
    }

    /// Records that the kernel has accepted `len` more bytes.
    pub(super) fn advance(&mut self, mut len: usize) {
        match self {
            Self::Contiguous { sent_bytes, .. } => *sent_bytes += len,
            Self::Vectored(message) => {
                while let Some(part) = message.unsent.front_mut() {
                    if len < part.len() {
                        return part.advance(len);
                    }
                    len -= part.len();
                    message.unsent.pop_front();
                }
            }
        }
    }

    /// Returns the request for the unsent bytes. It points into `self`, which must not change until
    /// the request has completed.
    pub(super) fn request(&mut self, socket: RawFd) -> Request {
        match self {
            Self::Contiguous { bytes, sent_bytes } => {
                let rest = &bytes[*sent_bytes..];
                // The kernel limits the size of one send anyway. The rest follows in later sends.
                Request::Send(socket, rest.as_ptr(), u32::try_from(rest.len()).unwrap_or(1 << 30))
            }
            Self::Vectored(message) => {
                let Message { unsent, vectors, header } = &mut **message;
                vectors.clear();
                vectors.extend(unsent.iter().take(PART_COUNT_MAX).map(|part| libc::iovec {
                    iov_base: part.as_ptr().cast_mut().cast(),
                    iov_len: part.len(),
                }));
                header.msg_iov = vectors.as_mut_ptr();
                header.msg_iovlen = (vectors.len() as u16).into();
                Request::SendMessage(socket, header)
            }
        }
    }

    /// Returns the emptied buffer for reuse.
    pub(super) fn into_buffer(self) -> Vec<u8> {
        let Self::Contiguous { mut bytes, .. } = self else { return Vec::new() };
        bytes.clear();
        bytes
    }
}
