//! What the processor offers beyond the language: a hint to fetch memory, and comparing 16 bytes at
//! once.

/// Prefetches the cache line at `address`, which may be any number.
#[inline]
pub(crate) fn prefetch_line(address: usize) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch reads nothing that the program can see and never faults; SSE is part of
    // every x86-64.
    unsafe {
        use core::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(core::ptr::without_provenance(address));
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}

/// One bit for each of the bytes, the lowest for the first: 1 where it equals `byte`.
#[inline]
#[cfg(target_arch = "x86_64")]
pub(super) fn equal_bytes(bytes: &[u8; 16], byte: u8) -> u32 {
    use core::arch::x86_64::{_mm_cmpeq_epi8, _mm_loadu_si128, _mm_movemask_epi8, _mm_set1_epi8};
    // SAFETY: the load reads 16 bytes, unaligned; SSE2 is part of every x86-64.
    unsafe {
        let line = _mm_loadu_si128(bytes.as_ptr().cast());
        let equal = _mm_cmpeq_epi8(line, _mm_set1_epi8(byte.cast_signed()));
        _mm_movemask_epi8(equal).cast_unsigned()
    }
}

/// One bit for each of the bytes, the lowest for the first: 1 where it equals `byte`.
#[inline]
#[cfg(not(target_arch = "x86_64"))]
pub(super) fn equal_bytes(bytes: &[u8; 16], byte: u8) -> u32 {
    let bits = bytes.iter().enumerate().map(|(at, other)| u32::from(*other == byte) << at);
    bits.fold(0, |mask, bit| mask | bit)
}
