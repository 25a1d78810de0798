//! Arguments that outlast the call which has received them. Long ones are not copied.

use bytes::Bytes;
use gridkv_storage::SHARED_VALUE_BYTES_MIN;
use smallvec::SmallVec;

/// Set in the length of an argument that lies in the shared buffer.
const IS_SHARED: u32 = 1 << 31;

/// The position of an argument, in a buffer of copies or in a shared one. Both are below 4 GiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Span {
    offset: u32,
    len: u32,
}

impl Span {
    /// Refers to `arg` if it lies in `shared`, and otherwise appends it to `copies`.
    #[inline(always)]
    pub(crate) fn new(arg: &[u8], copies: &mut Vec<u8>, shared: Option<&Bytes>) -> Self {
        let len = arg.len() as u32;
        if let Some(shared) = shared.filter(|it| lies_in(arg, it)) {
            let offset = (arg.as_ptr().addr() - shared.as_ptr().addr()) as u32;
            return Self { offset, len: len | IS_SHARED };
        }
        let offset = copies.len() as u32;
        copies.extend_from_slice(arg);
        Self { offset, len }
    }

    #[inline(always)]
    pub(crate) fn get<'a>(self, copies: &'a [u8], shared: &'a [u8]) -> &'a [u8] {
        let bytes = if self.len & IS_SHARED == 0 { copies } else { shared };
        &bytes[self.offset as usize..][..(self.len & !IS_SHARED) as usize]
    }
}

#[inline]
fn lies_in(arg: &[u8], buffer: &[u8]) -> bool {
    let (inner, outer) = (arg.as_ptr_range(), buffer.as_ptr_range());
    outer.start <= inner.start && inner.end <= outer.end
}

/// Returns `buffer` if `args` are long, and make up enough of it to justify keeping it.
#[inline(always)]
pub(crate) fn worth_sharing<'b>(args: &[&[u8]], buffer: Option<&'b Bytes>) -> Option<&'b Bytes> {
    buffer.filter(|buffer| {
        let bytes: usize = args.iter().filter(|it| lies_in(it, buffer)).map(|it| it.len()).sum();
        bytes >= SHARED_VALUE_BYTES_MIN.max(buffer.len() / 4)
    })
}

/// A list of arguments.
#[derive(Default)]
pub(crate) struct Arguments {
    copies: Vec<u8>,
    shared: Option<Bytes>,
    spans: SmallVec<[Span; 3]>,
}

impl Arguments {
    /// Replaces the arguments. It may keep `buffer` instead of copying those that lie in it.
    #[inline]
    pub(crate) fn set(&mut self, args: &[&[u8]], buffer: Option<&Bytes>) {
        let shared = worth_sharing(args, buffer);
        self.clear();
        if shared.is_none() {
            self.copies.reserve_exact(args.iter().map(|arg| arg.len()).sum());
        }
        self.spans.reserve(args.len());
        for arg in args {
            self.spans.push(Span::new(arg, &mut self.copies, shared));
        }
        self.shared = shared.cloned();
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.copies.clear();
        self.spans.clear();
        self.shared = None;
    }

    #[inline]
    pub(crate) fn get(&self, index: usize) -> Option<&[u8]> {
        Some(self.spans.get(index)?.get(&self.copies, self.shared.as_deref().unwrap_or_default()))
    }

    #[inline]
    pub(crate) fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        let shared = self.shared.as_deref().unwrap_or_default();
        self.spans.iter().map(move |it| it.get(&self.copies, shared))
    }

    pub(crate) const fn shared(&self) -> Option<&Bytes> {
        self.shared.as_ref()
    }

    /// Returns the bytes that the arguments use.
    #[inline]
    pub(crate) fn memory_bytes(&self) -> usize {
        self.copies.len()
            + self.shared.as_ref().map_or(0, Bytes::len)
            + size_of_val(&self.spans[..])
    }

    /// Returns the bytes that stay allocated after [`Arguments::clear`].
    pub(crate) fn capacity_bytes(&self) -> usize {
        self.copies.capacity() + self.spans.capacity() * size_of::<Span>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_arguments_keep_their_buffer() {
        let buffer =
            Bytes::from((0..8 * SHARED_VALUE_BYTES_MIN).map(|it| it as u8).collect::<Vec<_>>());
        for (len, is_shared) in [(5, false), (buffer.len() / 8, false), (buffer.len() / 2, true)] {
            let (args, mut list) =
                ([b"name", &buffer[3..3 + len], b"", b"end"], Arguments::default());
            list.set(&args, Some(&buffer));
            assert!(list.iter().eq(args));
            assert_eq!(list.get(1).unwrap().as_ptr() == args[1].as_ptr(), is_shared, "{len}");
            assert_eq!(list.shared().is_some(), is_shared);
        }
    }
}
