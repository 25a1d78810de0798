//! Work queues.

use std::assert_matches;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once, try_zip};
use gridkv::collections::EntryId;
use gridkv::config::Eviction;
use gridkv::{End, Engine, Error, Job};
use gridkv_tests::checks::check_queue;
use gridkv_tests::cluster::free_address;
use gridkv_tests::full::SmallDisk;
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::process::KillOnDrop;
use gridkv_tests::{DEADLINE, wait_for};

const HOUR: Duration = Duration::from_secs(3_600);

#[test]
fn queue_works_on_every_shape() {
    for shape in SHAPES {
        let directory = tempfile::tempdir().unwrap();
        let node = Node::open(builder(shape).storage("file").data(directory.path()));
        node.blocking()
            .with_timeout(DEADLINE)
            .wait(check_queue(&node.handle(), &node.handle()))
            .unwrap();
    }
}

#[test]
fn redis_clients_can_push_and_inspect() {
    let node = Node::cold();
    let (mut client, store) = (node.connect(), node.blocking().with_timeout(DEADLINE));
    let id = client.cmd_text("XADD {mail} * trace 7 payload hello");
    let job = store.queue("mail").claim().unwrap();
    assert_eq!((job.id().to_string(), job.payload()), (id.clone(), &b"hello"[..]));
    assert_eq!(client.cmd_text("ZRANGE {mail}:schedule 0 -1"), format!("{id}:1"));
    // A job that a client has deleted is not delivered again.
    client.cmd(&format!("XDEL {{mail}} {id}"));
    assert_eq!(store.wait(job.retry_after(Duration::ZERO)), Ok(false));
    assert!(store.queue("mail").try_claim().unwrap().is_none());
    assert_eq!(client.cmd_text("EXISTS {mail}:schedule"), "0");

    let queue = node.handle().database(2).unwrap().queue("mail");
    store.wait(queue.push("other")).unwrap();
    assert_eq!(store.wait(queue.claim()).unwrap().payload(), b"other");
}

#[test]
fn receipt_is_valid_only_in_its_queue() {
    let node = Node::cold();
    let store = node.blocking();
    let push = |shard: &mut gridkv::cores::Shard| {
        Ok::<_, Error>([shard.queue("").push("a")?, shard.queue("}").push("b")?])
    };
    let [first, second] = store.run_on([""], push).unwrap().unwrap();
    let job = store.queue("").claim().unwrap();
    assert_eq!([first, second], [job.id(); 2]);
    assert_matches!(store.queue("}").ack(job.receipt()), Err(Error::InvalidArgument(_)));
    assert_eq!(store.queue("}").claim().unwrap().payload(), b"b");
}

#[test]
fn delayed_jobs_do_not_block_ready_ones() {
    let engine = Engine::builder().storage("memory").max_memory(1 << 20, Eviction::Refuse);
    let engine = engine.open().unwrap();
    let queue = engine.handle().blocking().queue("jobs");
    let mut count = 0;
    while queue.push_after(HOUR, "late").is_ok() {
        count += 1;
        if count == 3_000 {
            queue.push("ready").unwrap();
        }
    }
    assert_eq!(queue.counts().map(|it| (it.total, it.scheduled)), Ok((count + 1, count)));
    let job = queue.try_claim().unwrap().unwrap();
    assert_eq!(job.payload(), b"ready");
    assert!(queue.try_claim().unwrap().is_none());
}

#[test]
fn delay_is_independent_of_the_id() {
    let node = Node::cold();
    let (mut client, queue) = (node.connect(), node.blocking().with_timeout(DEADLINE).queue("q"));
    client.cmd("XADD {q} 9000000000000-0 payload first");
    queue.push_after(Duration::from_millis(1), "second").unwrap();
    client.cmd("XADD {q} * payload third due 1");
    let jobs = [(); 3].map(|()| queue.claim().unwrap());
    let mut payloads = jobs.each_ref().map(Job::payload);
    payloads[1..].sort_unstable();
    assert_eq!(payloads, [&b"first"[..], b"second", b"third"]);
    assert!(queue.try_claim().unwrap().is_none());
}

#[test]
fn jobs_outlast_their_schedule() {
    let node = Node::cold();
    let (store, queue) = (node.blocking(), node.blocking().queue("q").with_timeout(HOUR));
    queue.push_after(HOUR, "late").and_then(|_| queue.push("a")).unwrap();
    let mut jobs = vec![queue.claim().unwrap()];
    for is_pushed_first in [false, true] {
        assert_eq!(store.delete("{q}:schedule"), Ok(true));
        if is_pushed_first {
            queue.push_after(HOUR, "later").unwrap();
        }
        jobs.extend(queue.try_claim().unwrap());
        assert!(queue.try_claim().unwrap().is_none());
    }
    assert_eq!(Vec::from_iter(jobs.iter().map(Job::payload)), [b"a"; 3]);
    assert_eq!(queue.counts().map(|it| (it.total, it.scheduled)), Ok((3, 3)));
}

#[test]
fn waiters_of_a_database_are_woken() {
    let node = Node::cold();
    let (store, database) =
        (node.blocking().with_timeout(DEADLINE), node.handle().database(1).unwrap());
    let (queue, list, stream) = (database.queue("q"), database.list("l"), database.stream("s"));
    let receiver = list.receiver(End::Front);
    let mut waiters = Box::pin(try_zip(
        try_zip(queue.claim(), receiver.recv()),
        stream.wait(EntryId::default(), 1),
    ));
    for _ in 0..20 {
        assert!(block_on(poll_once(&mut waiters)).is_none());
        store.sync().unwrap();
    }
    store.wait(queue.push("a")).and_then(|_| store.wait(list.push(End::Back, "b"))).unwrap();
    store.wait(stream.add([("name", "c")])).unwrap();
    let ((job, element), entries) = store.wait(waiters).unwrap();
    assert_eq!((job.payload(), &element[..], entries.len()), (&b"a"[..], &b"b"[..], 1));
}

#[test]
fn dropped_job_waits_for_its_backoff() {
    let node = Node::cold();
    let queue = node.blocking().with_timeout(DEADLINE).queue("jobs");
    queue.push_value::<(u8, String)>((7, "a")).unwrap();
    let job = queue.clone().with_backoff(HOUR..=HOUR).with_timeout(2 * HOUR).claim().unwrap();
    assert_eq!(job.value(), Ok((7_u8, "a".to_owned())));
    let due_at = || node.blocking().sorted_set("{jobs}:schedule").range(..).unwrap()[0].1;
    let timeout_at = due_at();
    drop(job);
    wait_for("the job is rescheduled", || due_at() < timeout_at);
    assert!(queue.try_claim().unwrap().is_none());
}

#[test]
fn job_becomes_a_dead_letter_at_its_limit() {
    let node = Node::cold();
    let queue = node.blocking().with_timeout(DEADLINE).queue("jobs");
    let queue = queue.with_backoff(Duration::ZERO..=Duration::ZERO).with_delivery_limit(2);
    queue.push("bad").unwrap();
    assert_eq!([(); 2].map(|()| queue.claim().unwrap().deliveries()), [1, 2]);
    wait_for("it is moved", || {
        queue.try_claim().unwrap().is_none() && queue.counts().unwrap().total == 0
    });
    assert_eq!(queue.dead_letters().claim().unwrap().payload(), b"bad");
}

#[test]
fn failing_job_does_not_starve_the_others() {
    let node = Node::cold();
    let queue = node.blocking().with_timeout(DEADLINE).queue("jobs");
    ["bad", "good"].iter().for_each(|job| _ = queue.push(job).unwrap());
    let payloads = [(); 3].map(|()| queue.claim().unwrap().payload().to_vec());
    assert_eq!(payloads[..2], [b"bad".to_vec(), b"good".to_vec()]);
}

struct Counter(AtomicUsize);

impl Wake for Counter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

#[test]
fn job_wakes_one_of_many_workers() {
    let node = Node::cold();
    let (store, counter) = (node.blocking(), Arc::new(Counter(AtomicUsize::new(0))));
    let (queues, waker) = (
        Vec::from_iter((0..100).map(|_| node.handle().queue("jobs"))),
        Waker::from(counter.clone()),
    );
    let mut claims = Vec::from_iter(queues.iter().map(|it| Box::pin(it.claim())));
    assert!(
        claims.iter_mut().all(|it| it.as_mut().poll(&mut Context::from_waker(&waker)).is_pending())
    );
    store.queue("jobs").push("a").unwrap();
    wait_for("a worker is woken", || counter.0.load(Ordering::SeqCst) > 0);
    (0..10).for_each(|_| store.sync().unwrap());
    assert_eq!(counter.0.load(Ordering::SeqCst), 1);
    // The job passes on from workers that are cancelled.
    let last = claims.pop().unwrap();
    drop(claims);
    assert_eq!(store.with_timeout(DEADLINE).wait(last).unwrap().deliveries(), 1);
}

#[test]
fn shutdown_releases_jobs_and_wakes_workers() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Engine::builder().cores(1).data(directory.path()).open().unwrap();
    let engine = open();
    let queue = engine.handle().queue("jobs").with_timeout(Duration::MAX);
    block_on(queue.push("a")).unwrap();
    let job = block_on(queue.claim()).unwrap();
    let worker = std::thread::spawn(move || block_on(queue.claim()).map(drop));
    engine.shutdown().unwrap();
    assert_eq!(
        (worker.join().unwrap(), block_on(job.ack())),
        (Err(Error::Closed), Err(Error::Closed))
    );
    let job = open().handle().blocking().with_timeout(DEADLINE).queue("jobs").claim().unwrap();
    assert_eq!(job.deliveries(), 2);
}

/// Starts a `queue_node`, and sends the lines that it prints with `index`.
fn start(args: &[String], index: usize, lines: Sender<(usize, String)>) -> KillOnDrop {
    let mut command = Command::new(env!("CARGO_BIN_EXE_queue_node"));
    let mut child = command.args(args).stdout(Stdio::piped()).spawn().expect("the binary exists");
    let output = BufReader::new(child.stdout.take().expect("it is piped"));
    std::thread::spawn(move || {
        output.lines().map_while(Result::ok).try_for_each(|it| lines.send((index, it)))
    });
    KillOnDrop(child)
}

/// Kills a random node whenever the latest one has pushed some jobs. `KILLS` sets how often.
fn check_kills(node_count: usize) {
    let kill_count = std::env::var("KILLS").map_or(3, |it| it.parse().unwrap());
    let (root, (sender, lines)) = (tempfile::tempdir().unwrap(), channel());
    let addresses = Vec::from_iter((0..node_count).map(|_| free_address().to_string()));
    let start = |index: usize, round: String| {
        let data = root.path().join(index.to_string()).display().to_string();
        let cluster = [addresses[index].clone(), addresses[0].clone()];
        start(
            &[&[data, round][..], &cluster[..if node_count > 1 { 2 } else { 0 }]].concat(),
            index,
            sender.clone(),
        )
    };
    let mut pushed = Vec::new();
    let mut await_pushes = |node: usize, count: usize| {
        let own = std::iter::from_fn(|| {
            Some(lines.recv_timeout(3 * DEADLINE).expect("the queue makes progress"))
        })
        .inspect(|(_, line)| pushed.extend(line.strip_prefix("pushed ").map(str::to_owned)))
        .inspect(|(_, line)| assert!(line.starts_with("pushed "), "{line}"));
        own.filter(|it| it.0 == node).take(count).count()
    };
    let mut nodes = Vec::from_iter((0..node_count).map(|it| Some(start(it, format!("first{it}")))));
    (0..node_count).for_each(|node| _ = await_pushes(node, 1));
    for round in 0..kill_count {
        let victim = fastrand::usize(..node_count);
        nodes[victim] = None;
        nodes[victim] = Some(start(victim, format!("round{round}")));
        await_pushes(victim, fastrand::usize(20..60));
    }
    nodes.clear();
    let _nodes = Vec::from_iter((0..node_count).map(|it| start(it, "drain".into())));
    let mut done = std::collections::BTreeSet::new();
    loop {
        match lines.recv_timeout(3 * DEADLINE).expect("the queue is drained") {
            (0, line) if line == "drained" => break,
            (_, line) => match line.split_once(' ').unwrap_or((&line, "")) {
                ("pushed", job) => pushed.push(job.to_owned()),
                ("done", job) => _ = done.insert(job.to_owned()),
                (other, _) => assert_eq!(other, "drained", "{line}"),
            },
        }
    }
    let lost = Vec::from_iter(pushed.iter().filter(|it| !done.contains(*it)));
    assert!(lost.is_empty() && pushed.len() > kill_count, "lost {lost:?} of {}", pushed.len());
    gridkv_tests::process::print_line(&format!("{} jobs, {kill_count} kills", pushed.len()));
}

#[test]
#[ignore = "slow"]
fn kills_lose_no_job() {
    check_kills(1);
}

#[test]
#[ignore = "slow"]
fn kills_of_replicas_lose_no_job() {
    check_kills(3);
}

/// Each first claim adds to the schedule, so failing workers use up the reserve.
#[test]
#[ignore = "slow"]
fn full_queue_drains_after_its_workers_have_failed() {
    for (payload_bytes, deliveries_max) in [(16, u64::MAX), (4_000, 1)] {
        let builder = Engine::builder().storage("memory").cores(1);
        let engine = builder.max_memory(256 << 10, Eviction::Refuse).open().unwrap();
        let queue = engine.handle().blocking().queue("jobs").with_timeout(Duration::ZERO);
        let queue =
            queue.with_backoff(Duration::ZERO..=Duration::ZERO).with_delivery_limit(deliveries_max);
        while queue.push(vec![1; payload_bytes]).is_ok() {}
        while let Some(job) = queue.try_claim().unwrap() {
            if job.deliveries() > 1 {
                assert_eq!(block_on(job.ack()), Ok(true));
            }
        }
        assert_eq!(queue.counts().unwrap().total, 0);
        engine.shutdown().unwrap();
    }
}

/// The delayed jobs are due before the failed ones, but cannot pass the new jobs before them.
#[test]
fn delayed_jobs_hide_no_failed_job() {
    let builder = Engine::builder().storage("memory").cores(1);
    let engine = builder.max_memory(256 << 10, Eviction::Refuse).open().unwrap();
    let queue = engine.handle().blocking().queue("jobs").with_timeout(Duration::ZERO);
    let queue = queue.with_backoff(Duration::ZERO..=Duration::ZERO).with_delivery_limit(u64::MAX);
    (0..3_000).for_each(|_| assert_matches!(queue.push([1; 16]), Ok(_)));
    while queue.push_after(Duration::from_millis(1), [1; 16]).is_ok() {}
    assert!(queue.counts().unwrap().total > 3_300);
    wait_for("the delays end", || queue.counts().unwrap().scheduled == 0);
    while queue.try_claim().unwrap().unwrap().deliveries() == 1 {}
    engine.shutdown().unwrap();
}

/// The same on a full disk. A delayed job that is due follows all the others.
#[test]
#[ignore = "needs root"]
fn queue_on_a_full_disk_drains_after_failures() {
    let root = tempfile::tempdir().unwrap();
    let disk = SmallDisk::mount(root.path());
    disk.resize("12m");
    let builder = Engine::builder().cores(1).data(root.path().join("data"));
    let engine = with(builder, "segment", "1MiB").open().unwrap();
    let store = engine.handle().blocking();
    let queue = store.queue("jobs").with_timeout(Duration::ZERO).with_delivery_limit(u64::MAX);
    let queue = queue.with_backoff(Duration::ZERO..=Duration::ZERO);
    (0..10_000).for_each(|_| assert_matches!(queue.push("job"), Ok(_)));
    queue.push_after(Duration::from_millis(1), "delayed").unwrap();
    let mut keys = 0_u32..;
    let mut fill = || keys.any(|key| store.set(key.to_string(), [1; 20_000]).is_err());
    let (mut failed_count, mut first_redelivery) = (0, None);
    while let Some(job) = queue.try_claim().unwrap() {
        if job.deliveries() > 1 {
            first_redelivery.get_or_insert(failed_count);
            assert_eq!(block_on(job.ack()), Ok(true));
        } else {
            // Compaction keeps freeing the pages that have been rewritten.
            assert!(first_redelivery.is_some() || fill());
            failed_count += 1;
        }
    }
    assert!(first_redelivery < Some(10_000), "the reserve has lasted for all first deliveries");
    assert_eq!(queue.counts().unwrap().total, 0);
    engine.shutdown().unwrap();
}
