//! The positions of a request's arguments.
//!
//! Arguments are ranges of the request's bytes. Only quoted words of inline commands, whose text
//! differs from their bytes, are copied to a side buffer. One [`Arguments`] is reused for
//! successive requests and retains a bounded amount of memory.

/// Set in the offset of an argument that is in the side buffer.
const UNQUOTED: u32 = 1 << 31;

/// The largest offset that a request can reach.
pub(super) const OFFSET_MAX: usize = (UNQUOTED - 1) as usize;

/// Number of arguments for which a cleared list may keep memory.
const RETAINED_COUNT_MAX: usize = 4096;

/// Number of bytes that a cleared side buffer may keep.
const RETAINED_BYTES_MAX: usize = 4096;

#[derive(Clone, Copy, Debug)]
struct Span {
    offset: u32,
    len: u32,
}

const _: () = assert!(size_of::<Span>() == 8);

/// The arguments of one request, starting with the command's name.
///
/// Filled by [`Parser::parse`](super::Parser::parse), and read together with the parsed input.
#[derive(Debug, Default)]
pub struct Arguments {
    spans: Vec<Span>,
    unquoted: Vec<u8>,
}

impl Arguments {
    /// Creates an empty list without allocating.
    pub const fn new() -> Self {
        Self { spans: Vec::new(), unquoted: Vec::new() }
    }

    /// Returns the number of arguments.
    #[inline]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns true if there are no arguments.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns argument `index` of the request at the start of `input`. Panics if `index` is out of
    /// range or `input` is shorter than the request.
    #[inline]
    pub fn get<'a>(&'a self, index: usize, input: &'a [u8]) -> &'a [u8] {
        self.resolve(self.spans[index], input)
    }

    /// Returns all arguments, in order. `input` must start with the entire request.
    pub fn iter<'a>(
        &'a self,
        input: &'a [u8],
    ) -> impl DoubleEndedIterator<Item = &'a [u8]> + ExactSizeIterator + Clone + 'a {
        self.spans.iter().map(move |&span| self.resolve(span, input))
    }

    /// Removes the first `count` arguments. Panics if there are fewer.
    pub fn remove_first(&mut self, count: usize) {
        self.spans.drain(..count);
    }

    #[inline]
    fn resolve<'a>(&'a self, span: Span, input: &'a [u8]) -> &'a [u8] {
        let Span { offset, len } = span;
        let (bytes, start) = if offset & UNQUOTED == 0 {
            (input, offset as usize)
        } else {
            (self.unquoted.as_slice(), (offset & !UNQUOTED) as usize)
        };
        &bytes[start..start + len as usize]
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.spans.clear();
        self.unquoted.clear();
        if self.spans.capacity() > RETAINED_COUNT_MAX {
            self.spans.shrink_to(RETAINED_COUNT_MAX);
        }
        if self.unquoted.capacity() > RETAINED_BYTES_MAX {
            self.unquoted.shrink_to(RETAINED_BYTES_MAX);
        }
    }

    /// Adds the argument at `offset` of the input. The parser keeps a request within
    /// [`OFFSET_MAX`], so neither cast truncates.
    #[inline]
    pub(super) fn push_range(&mut self, offset: usize, len: usize) {
        debug_assert!(offset + len <= OFFSET_MAX);
        self.spans.push(Span { offset: offset as u32, len: len as u32 });
    }

    /// Adds an argument with the text that `write` appends to the side buffer. Adds nothing if
    /// `write` returns `None`. The text is never longer than its source line.
    pub(super) fn push_unquoted<T>(
        &mut self,
        write: impl FnOnce(&mut Vec<u8>) -> Option<T>,
    ) -> Option<T> {
        let start = self.unquoted.len();
        let result = write(&mut self.unquoted)?;
        let len = self.unquoted.len() - start;
        debug_assert!(start + len <= OFFSET_MAX);
        self.spans.push(Span { offset: start as u32 | UNQUOTED, len: len as u32 });
        Some(result)
    }

    /// Returns the allocated memory in bytes.
    #[cfg(test)]
    pub(super) fn memory_bytes(&self) -> usize {
        self.spans.capacity() * size_of::<Span>() + self.unquoted.capacity()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_resolve_to_input_or_side_buffer() {
        let input = b"set key";
        let mut arguments = Arguments::new();
        arguments.push_range(0, 3);
        arguments.push_unquoted(|out| {
            out.extend_from_slice(b"a\nb");
            Some(())
        });
        arguments.push_range(4, 3);
        arguments.push_range(7, 0);

        assert_eq!(arguments.len(), 4);
        assert_eq!(arguments.get(1, input), b"a\nb");
        let all: Vec<&[u8]> = arguments.iter(input).collect();
        assert_eq!(all, [&b"set"[..], b"a\nb", b"key", b""]);
    }

    #[test]
    fn cleared_list_releases_excess_memory() {
        let mut arguments = Arguments::new();
        (0..100_000).for_each(|at| arguments.push_range(at, 1));
        arguments.clear();
        assert!(arguments.is_empty());
        assert_eq!(arguments.memory_bytes(), RETAINED_COUNT_MAX * size_of::<Span>());
    }
}
