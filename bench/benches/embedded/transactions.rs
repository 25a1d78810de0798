//! Transactions and ordered tables, with the default durability.

use std::path::Path;
use std::time::Instant;

use gridkv::{Engine, Handle, Job, OrderedTable, Table};
use redb::{ReadableTable, TableDefinition};
use tokio::task::JoinSet;

use crate::{DURATION, Result, VALUE, WORKER_COUNT, cpu_nanos};

const ACCOUNT_COUNT: u64 = 10_000;
const BALANCES: Table<u64, i64> = Table::new("balance");

fn two_accounts() -> (u64, u64) {
    let from = fastrand::u64(..ACCOUNT_COUNT);
    (from, (from + fastrand::u64(1..ACCOUNT_COUNT)) % ACCOUNT_COUNT)
}

/// Runs `work` repeatedly in `count` tasks. Returns the calls per second, and the CPU time of one in
/// microseconds.
async fn measure<F>(
    count: usize,
    work: impl Fn() -> F + Clone + Send + 'static,
) -> Result<(f64, f64)>
where
    F: Future<Output = Result> + Send,
{
    let (started_at, cpu_before) = (Instant::now(), cpu_nanos());
    let task = |_| {
        let work = work.clone();
        async move {
            let mut count = 0;
            while started_at.elapsed() < DURATION {
                work().await?;
                count += 1;
            }
            Result::Ok(count)
        }
    };
    let results = JoinSet::from_iter((0..count).map(task)).join_all().await;
    let count = f64::from(results.into_iter().sum::<Result<u32>>()?);
    Ok((count / started_at.elapsed().as_secs_f64(), (cpu_nanos() - cpu_before) / count / 1e3))
}

async fn transfer(store: Handle) -> Result {
    let (from, to) = two_accounts();
    let work = async |tx: gridkv::Transaction| {
        let balances = (BALANCES.get(&tx, from).await?, BALANCES.get(&tx, to).await?);
        BALANCES.set(&tx, from, balances.0.unwrap_or(0) - 1).await?;
        BALANCES.set(&tx, to, balances.1.unwrap_or(0) + 1).await
    };
    Ok(store.transaction(work).await?)
}

/// Reads two random accounts and writes both.
pub(crate) async fn transfers(directory: &Path) -> Result {
    for core_count in [1, 2] {
        let data = tempfile::tempdir_in(directory)?;
        let engine = Engine::builder().cores(core_count).data(data.path()).open()?;
        let (store, batch) = (engine.handle(), engine.handle().batch());
        (0..ACCOUNT_COUNT).for_each(|account| _ = BALANCES.set(&batch, account, 100));
        batch.run().await.check()?;
        let (rate, cpu) = measure(WORKER_COUNT, move || transfer(store.clone())).await?;
        println!(
            "cores: {core_count}; transfers per second: {rate:.0}, with {cpu:.1} us of CPU each"
        );
    }
    let data = tempfile::tempdir_in(directory)?;
    let database = redb::Database::create(data.path().join("redb"))?;
    let started_at = Instant::now();
    let count = std::thread::scope(|scope| {
        let spawn = |_| scope.spawn(|| redb_transfers(&database, started_at));
        let workers = Vec::from_iter((0..WORKER_COUNT).map(spawn));
        workers
            .into_iter()
            .map(|it| it.join().map_err(|_| "a worker has panicked")?)
            .sum::<Result<u32>>()
    })?;
    println!(
        "redb: transfers per second: {:.0}",
        f64::from(count) / started_at.elapsed().as_secs_f64()
    );
    Ok(())
}

fn redb_transfers(database: &redb::Database, started_at: Instant) -> Result<u32> {
    const TABLE: TableDefinition<'_, u64, i64> = TableDefinition::new("balance");
    let mut count = 0;
    while started_at.elapsed() < DURATION {
        let (transaction, (from, to)) = (database.begin_write()?, two_accounts());
        let mut table = transaction.open_table(TABLE)?;
        for (account, change) in [(from, -1), (to, 1)] {
            let balance = table.get(account)?.map_or(100, |it| it.value());
            table.insert(account, balance + change)?;
        }
        drop(table);
        transaction.commit()?;
        count += 1;
    }
    Ok(count)
}

/// Returns the bytes that this process has read from disks.
fn read_bytes() -> Result<u64> {
    let text = std::fs::read_to_string("/proc/self/io")?;
    let line = text.lines().find_map(|it| it.strip_prefix("read_bytes: "));
    Ok(line.ok_or("the kernel does not count reads")?.parse()?)
}

/// Reads ten entries of an ordered table after a restart, beside 100 MB of other data.
pub(crate) fn range(directory: &Path) -> Result {
    let data = tempfile::tempdir_in(directory)?;
    let open = || Engine::builder().data(data.path()).open();
    let tables =
        [100, 100_000].map(|len| (len, OrderedTable::<u64, u64>::named(format!("of {len}"))));
    let engine = open()?;
    let store = engine.handle().blocking();
    for number in 0..500_000 {
        store.enqueued().set(format!("session:{number}"), [7; 200])?.detach();
        for (len, table) in tables.iter().filter(|it| number < it.0) {
            table.set(&store.enqueued(), number * 7_919 % len, number)?.detach();
        }
    }
    store.sync()?;
    engine.shutdown()?;
    let before_start = read_bytes()?;
    let engine = open()?;
    let store = engine.handle().blocking();
    // The reads of the background work that follows a start would count too.
    let mut settled = before_start;
    while std::mem::replace(&mut settled, read_bytes()?) != settled {
        std::thread::sleep(DURATION);
    }
    println!("the start: {} MiB read", (settled - before_start) >> 20);
    for (len, table) in tables {
        let before = read_bytes()?;
        let found = store.iter(table.range(store.handle(), len / 2..len / 2 + 10))?;
        let count = found.collect::<std::result::Result<Vec<_>, _>>()?.len();
        println!("{count} of {len} entries: {} KiB read", (read_bytes()? - before) >> 10);
    }
    Ok(())
}

/// Acknowledges a job together with a write, on each of three replicas. The CPU time is that of all three.
pub(crate) async fn acks(directory: &Path) -> Result {
    const TASK_COUNT: u32 = 24;
    const JOBS_PER_TASK: u32 = 200;
    let data = tempfile::tempdir_in(directory)?;
    let addresses = [(); 3].map(|()| gridkv_net::free_address([127, 0, 0, 1].into()));
    let addresses = addresses.into_iter().collect::<std::io::Result<Vec<_>>>()?;
    let mut engines = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let builder = Engine::builder().data(data.path().join(index.to_string()));
        engines.push(builder.cluster(*address).join(addresses[..index.min(1)].to_vec()).open()?);
    }
    for engine in &engines {
        engine.handle().wait_ready().await?;
    }
    for (index, engine) in engines.iter().enumerate() {
        let claims = (0..TASK_COUNT).map(|_| claim_jobs(engine.handle(), JOBS_PER_TASK));
        let claims = Result::<Vec<_>>::from_iter(JoinSet::from_iter(claims).join_all().await)?;
        let (started_at, cpu_before) = (Instant::now(), cpu_nanos());
        let acks = claims.into_iter().map(|jobs| ack_jobs(engine.handle(), jobs));
        Result::<()>::from_iter(JoinSet::from_iter(acks).join_all().await)?;
        let count = f64::from(TASK_COUNT * JOBS_PER_TASK);
        let (rate, cpu) =
            (count / started_at.elapsed().as_secs_f64(), (cpu_nanos() - cpu_before) / count / 1e3);
        println!("node {index}: {rate:.0} acks per second, with {cpu:.0} us of CPU each");
    }
    Ok(())
}

async fn claim_jobs(store: Handle, count: u32) -> Result<Vec<Job>> {
    let mut jobs = Vec::new();
    for _ in 0..count {
        store.queue("jobs").push(VALUE).await?;
        jobs.push(store.queue("jobs").claim().await?);
    }
    Ok(jobs)
}

async fn ack_jobs(store: Handle, jobs: Vec<Job>) -> Result {
    for job in jobs {
        let work = async |tx: gridkv::Transaction| {
            assert!(tx.queue("jobs").ack(job.receipt()).await?, "the claim is still valid");
            tx.set(format!("{{jobs}}:{}", job.id()), VALUE).await
        };
        store.transaction(work).await?;
    }
    Ok(())
}
