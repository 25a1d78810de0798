//! One step of a disk operation, expressed as an io_uring entry or as the equivalent system call.

use std::ffi::c_char;
use std::os::fd::RawFd;

use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};

/// Permissions of a new file.
const MODE: libc::mode_t = 0o640;

/// A system call with raw arguments. It owns neither its memory nor its descriptors.
#[derive(Clone, Copy)]
pub(super) enum Syscall {
    Read { fd: RawFd, bytes: *mut u8, len: u32, offset: u64 },
    Write { fd: RawFd, bytes: *const u8, len: u32, offset: u64, flags: i32 },
    Sync { fd: RawFd, is_data_only: bool },
    Allocate(RawFd, u64),
    Truncate(RawFd, u64),
    Open(RawFd, *const c_char, i32),
    Unlink(RawFd, *const c_char),
    Close(RawFd),
}

// SAFETY: the pointers are dereferenced only by `execute`, whose caller guarantees their validity.
unsafe impl Send for Syscall {}

impl Syscall {
    pub(super) fn to_sqe(self) -> squeue::Entry {
        match self {
            Self::Read { fd, bytes, len, offset } => {
                opcode::Read::new(Fd(fd), bytes, len).offset(offset).build()
            }
            Self::Write { fd, bytes, len, offset, flags } => {
                opcode::Write::new(Fd(fd), bytes, len).offset(offset).rw_flags(flags).build()
            }
            Self::Sync { fd, is_data_only } => {
                let flags = if is_data_only { FsyncFlags::DATASYNC } else { FsyncFlags::empty() };
                opcode::Fsync::new(Fd(fd)).flags(flags).build()
            }
            Self::Allocate(fd, bytes) => opcode::Fallocate::new(Fd(fd), bytes).build(),
            Self::Truncate(fd, bytes) => opcode::Ftruncate::new(Fd(fd), bytes).build(),
            Self::Open(fd, name, flags) => {
                opcode::OpenAt::new(Fd(fd), name).flags(flags).mode(MODE).build()
            }
            Self::Unlink(fd, name) => opcode::UnlinkAt::new(Fd(fd), name).build(),
            Self::Close(fd) => opcode::Close::new(Fd(fd)).build(),
        }
    }

    /// Makes the blocking system call. As in io_uring, a negative result is a negated errno.
    ///
    /// # Safety
    ///
    /// The call's memory and descriptor must be valid, and nothing else may access the memory
    /// during the call.
    pub(super) unsafe fn execute(self) -> i32 {
        // SAFETY: guaranteed by the caller. Lengths, and therefore results, are below 2^31.
        let result = unsafe {
            match self {
                Self::Read { fd, bytes, len, offset } => {
                    libc::pread(fd, bytes.cast(), len as usize, offset.cast_signed()) as i32
                }
                Self::Write { fd, bytes, len, offset, flags } => {
                    let vector =
                        libc::iovec { iov_base: bytes.cast_mut().cast(), iov_len: len as usize };
                    libc::pwritev2(fd, &raw const vector, 1, offset.cast_signed(), flags) as i32
                }
                Self::Sync { fd, is_data_only: true } => libc::fdatasync(fd),
                Self::Sync { fd, is_data_only: false } => libc::fsync(fd),
                Self::Allocate(fd, bytes) => libc::fallocate(fd, 0, 0, bytes.cast_signed()),
                Self::Truncate(fd, bytes) => libc::ftruncate(fd, bytes.cast_signed()),
                Self::Open(fd, name, flags) => libc::openat(fd, name, flags, MODE),
                Self::Unlink(fd, name) => libc::unlinkat(fd, name, 0),
                Self::Close(fd) => libc::close(fd),
            }
        };
        if result >= 0 {
            result
        } else {
            -std::io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO)
        }
    }
}
