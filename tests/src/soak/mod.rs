//! The soak test: three real nodes serve all command families for hours while faults are injected
//! one after another.
//!
//! ```text
//! round:    sample ... inject and heal a fault ... the cluster recovers, all writers are served
//! period:   rounds, with clients ... the clients stop ... every key is read from every node
//! run:      periods ... kill -9 of all nodes ... every key is read again ... leak detection
//! ```
//!
//! | file | content |
//! |---|---|
//! | `writer`, `listener` | the clients, which check each reply against a `model` |
//! | `history` | optional clients that record histories for a linearizability checker |
//! | `faults` | the faults, injected into the `testbed` through its disks, clocks and network |
//! | `samples`, `growth` | the sampled metrics, and leak detection |
//! | `monitor` | state shared between threads |
//!
//! A run fails on a wrong reply, an unexpected node exit, a leak, or an expected event that has not
//! happened after three minutes. Slowness alone does not fail it. Faults that the machine cannot
//! inject are reported as skipped.

mod board;
mod certificate;
mod clock;
mod disk;
mod faults;
mod growth;
mod history;
mod listener;
mod model;
mod samples;
mod stage;
mod writer;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use self::board::Board;
use self::faults::{FAULTS, Fault, Injection};
use self::history::Histories;
use self::listener::Listener;
use self::samples::Samples;
use self::stage::Stage;
use self::writer::{Reader, Writer, scan_all};
use crate::client::text;
use crate::cluster::Endpoint;
use crate::cluster::caller::{CallOutcome, Caller};

const NODE_COUNT: usize = 3;
const WRITER_COUNT: u16 = 4;
const LISTENER_COUNT: u16 = 2;
const HISTORY_CLIENT_COUNT: usize = 4;
const LISTENER_PAUSE: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// The options of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// No fault starts after this time.
    pub duration: Duration,
    /// Time between the starts of two faults, unless a fault takes longer.
    pub fault_interval: Duration,
    /// Time between two full checks.
    pub check_interval: Duration,
    /// Pause of each writer between its requests.
    pub pause: Duration,
    /// The random seed for faults and requests. It does not control process timing.
    pub seed: u64,
    /// The faults to inject, from [`fault_names`].
    pub faults: Vec<String>,
    /// Node options and their values, which override the soak test's defaults.
    pub node_options: Vec<(String, String)>,
    /// The directory for node logs and samples.
    pub out: PathBuf,
    /// Whether to record histories in `out`, for `tests/by_hand/judge.sh`.
    pub has_histories: bool,
}

/// Returns the names of all faults.
#[must_use]
pub fn fault_names() -> Vec<&'static str> {
    FAULTS.iter().map(|(_, name)| *name).collect()
}

/// Runs the soak test and reports its progress line by line.
///
/// # Errors
///
/// Returns the first failure, or an error if `interrupted` is set.
pub fn run(
    options: &Options,
    interrupted: Arc<AtomicBool>,
    print_line: fn(&str),
) -> Result<(), String> {
    let board = Board::new(interrupted);
    let mut rng = Rng::with_seed(options.seed);
    let samples = Samples::new(&options.out.join("samples.tsv")).map_err(|it| it.to_string())?;
    let mut stage = Stage::build(options)?;
    let (mut possible, mut skipped) = (Vec::new(), Vec::new());
    let is_selected = |name: &str| options.faults.iter().any(|it| it == name);
    for (fault, name) in FAULTS.into_iter().filter(|(_, name)| is_selected(name)) {
        if let Some(why) = fault.obstacle(&stage) {
            print_line(&format!("SKIPPED {name}: {why}"));
            skipped.push(name);
        } else {
            possible.push((fault, name));
        }
    }
    if possible.is_empty() {
        return Err("none of the selected faults can be injected on this machine".to_owned());
    }
    for _ in 0..NODE_COUNT {
        stage.add(&board)?;
    }
    stage.recover(&board)?;
    let writer = |number: u16| Writer::new(number, stage.endpoints(number.into()), rng.fork());
    let mut writers: Vec<Writer> = (0..WRITER_COUNT).map(writer).collect();
    let listener = |number: u16| Listener::new(number, stage.endpoints(number.into()), rng.fork());
    let numbers = WRITER_COUNT..WRITER_COUNT + LISTENER_COUNT;
    let mut listeners: Vec<Listener> = numbers.map(listener).collect();
    let began_at = Instant::now();
    let mut soak = Soak {
        options,
        board: &board,
        print_line,
        stage,
        rng,
        samples,
        began_at,
        possible,
        deck: Vec::new(),
        outages: BTreeMap::new(),
    };
    let histories = options.has_histories.then(|| Histories::new(options.out.clone()));
    while began_at.elapsed() < options.duration {
        soak.period(&mut writers, &mut listeners, histories.as_ref())?;
        soak.check_all(&mut writers)?;
    }
    soak.kill_all()?;
    soak.check_all(&mut writers)?;
    soak.report(&skipped)
}

struct Soak<'a> {
    options: &'a Options,
    board: &'a Board,
    print_line: fn(&str),
    stage: Stage,
    rng: Rng,
    samples: Samples,
    began_at: Instant,
    possible: Vec<(Fault, &'static str)>,
    /// The faults still to be injected before any is repeated.
    deck: Vec<(Fault, &'static str)>,
    /// For each injection of each fault, the longest time that a writer went without a successful
    /// reply.
    outages: BTreeMap<&'static str, Vec<Duration>>,
}

impl Soak<'_> {
    fn say(&self, line: &str) {
        let seconds = self.began_at.elapsed().as_secs();
        let (hours, minutes, seconds) = (seconds / 3_600, seconds / 60 % 60, seconds % 60);
        (self.print_line)(&format!("{hours}:{minutes:02}:{seconds:02} {line}"));
    }

    /// Runs clients and rounds until the next full check is due.
    fn period(
        &mut self,
        writers: &mut [Writer],
        listeners: &mut [Listener],
        histories: Option<&Histories>,
    ) -> Result<(), String> {
        let (board, options) = (self.board, self.options);
        let ends_at =
            (Instant::now() + options.check_interval).min(self.began_at + options.duration);
        board.notes().is_closing = false;
        board.notes().served_at.clear();
        let repeat = |pause: Duration, step: &mut dyn FnMut() -> Result<(), String>| {
            while !board.notes().is_closing {
                step()?;
                board.pass(pause)?;
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            for writer in writers {
                scope.spawn(move || {
                    guarded(board, || repeat(options.pause, &mut || writer.step(board)));
                });
            }
            for listener in listeners {
                scope.spawn(move || {
                    guarded(board, || {
                        repeat(LISTENER_PAUSE, &mut || listener.step(board))?;
                        listener.settle(board)
                    });
                });
            }
            for (number, histories) in
                histories.iter().cycle().take(HISTORY_CLIENT_COUNT).enumerate()
            {
                let mut caller = Caller::new(self.stage.endpoints(number), Some("linearizable"));
                scope.spawn(move || {
                    guarded(board, || {
                        repeat(options.pause, &mut || histories.step(board, &mut caller))
                    });
                });
            }
            guarded(board, || self.rounds(ends_at));
            board.notes().is_closing = true;
        });
        board.check()
    }

    fn rounds(&mut self, ends_at: Instant) -> Result<(), String> {
        let mut due_at = Instant::now() + self.options.fault_interval / 2;
        loop {
            loop {
                let left = due_at.min(ends_at).saturating_duration_since(Instant::now());
                self.board.pass(left.min(SAMPLE_INTERVAL))?;
                self.stage.check_nodes()?;
                self.samples.take(self.began_at.elapsed(), &mut self.stage, self.board)?;
                if left <= SAMPLE_INTERVAL {
                    break;
                }
            }
            if Instant::now() >= ends_at {
                return Ok(());
            }
            due_at = Instant::now() + self.options.fault_interval;
            self.round()?;
        }
    }

    fn round(&mut self) -> Result<(), String> {
        if self.deck.is_empty() {
            self.deck.clone_from(&self.possible);
            self.rng.shuffle(&mut self.deck);
        }
        let (fault, name) = self.deck.pop().expect("a fault is possible");
        // Some faults end before the other nodes notice. Most last until the node has been declared
        // dead.
        let longest = (self.options.fault_interval / 3).max(Duration::from_secs(6));
        let lasts = longest.mul_f64(0.05 + 0.95 * self.rng.f64());
        let board = self.board;
        let failed = |why| format!("{name}: {why}");
        let due_at = Instant::now();
        board.until("pending notifications", || {
            let notes = board.notes();
            let unpaid = notes.owed.values().find(|(since, _)| *since < due_at);
            unpaid.map_or(Ok(()), |(_, what)| Err(what.clone()))
        })?;
        board.notes().outage = Duration::ZERO;
        self.say(&format!("{name} ..."));
        let mut injection = Injection { stage: &mut self.stage, board, rng: &mut self.rng, lasts };
        let made = injection.make(fault).map_err(failed)?;
        let healed_at = Instant::now();
        self.stage.recover(board).map_err(failed)?;
        self.write_to_all_replicas().map_err(failed)?;
        let healthy_at = Instant::now();
        board.until("all writers to be served", || {
            let count = board.notes().served_at.values().filter(|at| **at > healthy_at).count();
            (count == usize::from(WRITER_COUNT)).then_some(()).ok_or_else(|| format!("{count} are"))
        })?;
        board.notes().round += 1;
        let (outage, took) = (board.notes().outage, healthy_at - healed_at);
        self.outages.entry(name).or_default().push(outage);
        self.say(&format!("{name} {made}; healthy after {took:.1?}; longest wait {outage:.1?}"));
        Ok(())
    }

    /// Waits until a write at `all` succeeds through each node, which needs every link to be up.
    fn write_to_all_replicas(&mut self) -> Result<(), String> {
        for place in self.stage.running() {
            let mut caller = Caller::new(vec![self.stage.member(place).endpoint()], Some("all"));
            self.board.until("a write at `all`", || {
                match caller.ask(&["SET", "shared:all", ""]) {
                    CallOutcome::Value(_) => Ok(()),
                    failure => Err(format!("{failure:?}")),
                }
            })?;
        }
        Ok(())
    }

    /// Verifies every key on every node against the clients' models.
    fn check_all(&mut self, writers: &mut [Writer]) -> Result<(), String> {
        let board = self.board;
        let mut key_count = 0;
        for place in self.stage.running() {
            let member = self.stage.member(place);
            let (node, name) = (&member.endpoint(), &member.name);
            let counts: Result<usize, String> = std::thread::scope(|scope| {
                let check = writers.iter_mut().map(|it| scope.spawn(|| it.check_all(board, node)));
                let threads: Vec<_> = check.collect();
                threads.into_iter().map(|it| it.join().expect("a check does not panic")).sum()
            });
            let checked = counts.and_then(|count| check_rest(board, node, writers).map(|()| count));
            key_count = checked.map_err(|wrong| format!("full check of {name}: {wrong}"))?;
        }
        self.say(&format!(
            "full check: {key_count} keys verified on each node at three consistency levels"
        ));
        Ok(())
    }

    /// Kills and restarts all nodes. Earlier checks may have read from memory, so this reveals what
    /// is on disk.
    fn kill_all(&mut self) -> Result<(), String> {
        self.stage.check_nodes()?;
        let running = self.stage.running();
        running.iter().for_each(|it| self.stage.member(*it).pause());
        running.iter().try_for_each(|it| self.stage.end(self.board, *it, Some(Signal::KILL)))?;
        running.iter().try_for_each(|it| self.stage.start(self.board, *it))?;
        self.stage.recover(self.board)?;
        self.say("all nodes were killed simultaneously and have recovered");
        Ok(())
    }

    fn report(&mut self, skipped: &[&str]) -> Result<(), String> {
        let (print_line, notes) = (self.print_line, self.board.notes());
        print_line(&format!("\nsucceeded or arrived: {:?}", notes.done));
        print_line(&format!("failed: {:?}\n", notes.failed));
        for (name, outages) in &mut self.outages {
            outages.sort_unstable();
            let count = outages.len();
            let (median, most) = (outages[count / 2], outages[count - 1]);
            print_line(&format!(
                "{name:<16}{count:>4} times; longest wait {median:.1?} at the median, {most:.1?} \
                 at most"
            ));
        }
        print_line("");
        let growth = self.samples.judge(print_line)?;
        let names = self.possible.iter().map(|(_, name)| *name);
        let unmet: Vec<&str> = names.filter(|it| !self.outages.contains_key(it)).collect();
        let mut verdict = format!("\nPASSED: {} faults, no wrong reply, {growth}", notes.round);
        for (why, names) in [("SKIPPED", skipped), ("no time for", &unmet)] {
            if !names.is_empty() {
                verdict += &format!("; {why}: {}", names.join(", "));
            }
        }
        print_line(&verdict);
        Ok(())
    }
}

/// Checks the shared counters, and that a scan returns exactly the keys that exist.
fn check_rest(board: &Board, node: &Endpoint, writers: &[Writer]) -> Result<(), String> {
    let counters = board.notes().counters.clone();
    let mut reader = Reader::new(board, node, "linearizable");
    for (index, counter) in counters.iter().enumerate() {
        let name = format!("shared:{index}");
        reader.check(&["GET", &name], |it| counter.check(text(it).parse().unwrap_or(0)))?;
    }
    let mut caller = Caller::new(vec![node.clone()], None);
    // Retry until the short-lived keys have expired.
    board.until("a scan with the expected keys", || {
        let mut shown = scan_all("*", |words| Ok(caller.ask(words)))?.ok_or("SCAN fails")?;
        writers.iter().try_for_each(|writer| writer.check_shown(&mut shown))?;
        let stray = shown.iter().find(|it| !it.starts_with("told:") && !it.starts_with("shared:"));
        stray.map_or(Ok(()), |name| Err(format!("SCAN shows {name}")))
    })
}

/// Runs a thread's work. An error or a panic stops all other threads.
fn guarded(board: &Board, work: impl FnOnce() -> Result<(), String>) {
    let panicked = |_| Err("a thread panicked; see the output above".to_owned());
    if let Err(failure) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked) {
        board.notes().failure.get_or_insert(failure);
    }
}
