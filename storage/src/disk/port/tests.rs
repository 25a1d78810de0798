use super::*;
use crate::disk::zeroed;

/// A port, the inbox of a disk, and a file of 64 KiB.
struct Fixture {
    port: IoPort,
    inbox: Inbox,
    file: Rc<OwnedFd>,
}

impl Fixture {
    fn new() -> Self {
        let file = tempfile::tempfile().unwrap();
        file.set_len(1 << 16).unwrap();
        let file = Rc::new(OwnedFd::from(file));
        Self { port: IoPort::new(), inbox: Inbox::default(), file }
    }

    fn start(&self, tag: u64, work: Operation) {
        self.port.start(&self.inbox, tag, work);
    }

    fn write(&self, len: usize, durable: Option<SyncMethod>) -> Operation {
        let fd = Rc::clone(&self.file);
        Operation::Write { fd, offset: 0, buffer: zeroed(len).into(), durable }
    }

    fn read(&self, len: usize) -> Operation {
        let fd = Rc::clone(&self.file);
        Operation::Read { fd, offset: 0, buffer: zeroed(len) }
    }

    fn next(&self) -> Submission {
        self.port.next_submission().unwrap()
    }

    fn complete_next(&self, result: i32) -> Option<CompletedWork> {
        self.complete(self.next().token, result)
    }

    /// Reports the completion of an operation, and returns what is delivered to the disk's inbox.
    fn complete(&self, token: u64, result: i32) -> Option<CompletedWork> {
        // SAFETY: the operation was never submitted to a ring, and none of these tests completes an
        // open.
        unsafe { self.port.complete(token, result) };
        self.inbox.borrow_mut().pop_front()
    }
}

#[test]
fn callers_ring_runs_the_ports_operations() {
    let fixture = Fixture::new();
    let mut buffer = zeroed(8192);
    buffer.fill(7);
    let fd = Rc::clone(&fixture.file);
    let durable = Some(SyncMethod::Fdatasync);
    fixture.start(1, Operation::Write { fd, offset: 4096, buffer: buffer.into(), durable });
    let mut uring = IoUring::new(8).unwrap();
    let mut submission_count = 0;
    while let Some(Submission { entry, token }) = fixture.port.next_submission() {
        // SAFETY: the port keeps the entry's memory alive until the completion is reported.
        unsafe { uring.submission().push(&entry.user_data(token << 8)).unwrap() };
        assert_eq!(fixture.port.in_flight(), 1);
        uring.submit_and_wait(1).unwrap();
        let completion = uring.completion().next().unwrap();
        // SAFETY: the ring has just reported this completion.
        unsafe { fixture.port.complete(completion.user_data() >> 8, completion.result()) };
        submission_count += 1;
    }
    assert_eq!(submission_count, 2, "a write followed by a sync");
    let completed = fixture.inbox.borrow_mut().pop_front().unwrap();
    completed.result.unwrap();
    assert_eq!(completed.tag, 1);
    let mut bytes = [0; 8192];
    rustix::io::pread(&fixture.file, &mut bytes, 4096).unwrap();
    assert_eq!(bytes, [7; 8192]);
}

#[test]
fn short_transfer_resumes_at_a_sector() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.write(8192, None));
    let first = fixture.next();
    assert!(fixture.port.next_submission().is_none());
    assert!(fixture.complete(first.token, 1000).is_none());
    assert!(fixture.port.has_submissions());
    assert!(fixture.complete_next(8192 - 512).unwrap().result.is_ok());
}

#[test]
fn interruptions_are_retried_but_failures_are_not() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.read(4096));
    for errno in [libc::EINTR, libc::EAGAIN] {
        assert!(fixture.complete_next(-errno).is_none());
    }
    let completed = fixture.complete_next(-libc::EIO).unwrap();
    assert_eq!(completed.result.unwrap_err().raw_os_error(), Some(libc::EIO));
    assert!(!fixture.port.has_submissions());
}

#[test]
fn failed_sync_fails_its_write() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.write(4096, Some(SyncMethod::Fdatasync)));
    assert!(fixture.complete_next(4096).is_none());
    assert!(fixture.complete_next(-libc::EIO).unwrap().result.is_err());
    assert!(!fixture.port.has_submissions());
}

#[test]
fn empty_transfer_ends_the_operation() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.read(4096));
    let completed = fixture.complete_next(0).unwrap();
    assert_eq!(completed.result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    fixture.start(2, fixture.write(4096, None));
    let completed = fixture.complete_next(100).unwrap();
    assert_eq!(completed.result.unwrap_err().kind(), io::ErrorKind::WriteZero);
}

#[test]
fn dropped_port_frees_nothing_that_kernel_may_use() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.read(4096));
    fixture.start(2, fixture.read(4096));
    let file = Rc::downgrade(&fixture.file);
    let _in_flight = fixture.next();
    drop(fixture);
    assert_eq!(file.strong_count(), 1, "only the submitted job is leaked");
}

#[test]
#[should_panic(expected = "an operation completes only once")]
fn token_completes_only_once() {
    let fixture = Fixture::new();
    fixture.start(1, fixture.read(4096));
    let token = fixture.next().token;
    fixture.complete(token, 4096);
    fixture.start(2, fixture.read(4096));
    let next = fixture.next();
    assert_ne!(token, next.token, "a reused slot has a new token");
    fixture.complete(token, 4096);
}

#[test]
fn port_takes_more_work_than_its_ring() {
    let fixture = Fixture::new();
    for tag in 0..500 {
        fixture.start(tag, fixture.read(4096));
    }
    while fixture.inbox.borrow().len() < 500 {
        fixture.port.drive(true).unwrap();
    }
    assert!(fixture.inbox.borrow().iter().all(|it| it.result.is_ok()));
    assert!(fixture.port.drive(true).is_err(), "there is nothing left to wait for");
    fixture.port.drive(false).unwrap();
    fixture.port.close_private_ring();
    fixture.port.close_private_ring();
}
