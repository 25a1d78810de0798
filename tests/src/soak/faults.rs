//! The faults of a soak test. Each one is injected, held for a while, and healed.
//!
//! If a fault could pass without affecting the node, it is held until the node has detected it.

use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use super::board::Board;
use super::certificate;
use super::stage::{ELDER, Stage};
use crate::client::ok;
use crate::cluster::caller::{CallOutcome, Caller};
use crate::cluster::{alive_count, free_address};
use crate::network::Conditions;
use crate::program;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Kill,
    Restart,
    Stop,
    Cut,
    CutOneWay,
    BadNetwork,
    ClockStep,
    DiskFull,
    SlowDisk,
    DiskFailure,
    NewAddress,
    Certificates,
    JoinAndLeave,
}

/// All faults, with their names for the command line and the report.
pub(super) const FAULTS: [(Fault, &str); 13] = [
    (Fault::Kill, "kill"),
    (Fault::Restart, "restart"),
    (Fault::Stop, "stop"),
    (Fault::Cut, "cut"),
    (Fault::CutOneWay, "cut-one-way"),
    (Fault::BadNetwork, "bad-network"),
    (Fault::ClockStep, "clock-step"),
    (Fault::DiskFull, "disk-full"),
    (Fault::SlowDisk, "slow-disk"),
    (Fault::DiskFailure, "disk-failure"),
    (Fault::NewAddress, "new-address"),
    (Fault::Certificates, "certificates"),
    (Fault::JoinAndLeave, "join-and-leave"),
];

impl Fault {
    /// Returns the reason if this fault cannot be injected on this machine.
    pub(super) fn obstacle(self, stage: &Stage) -> Option<&String> {
        let mut places = stage.places.iter();
        match self {
            Self::Cut | Self::CutOneWay | Self::BadNetwork => stage.network.as_ref().err(),
            Self::ClockStep => places.find_map(|place| place.clock.as_ref().err()),
            Self::DiskFull | Self::SlowDisk | Self::DiskFailure => {
                places.find_map(|place| place.disk.as_ref().err())
            }
            _ => None,
        }
    }
}

/// The context for injecting one fault.
pub(super) struct Injection<'a> {
    pub(super) stage: &'a mut Stage,
    pub(super) board: &'a Board,
    pub(super) rng: &'a mut Rng,
    /// How long the fault is held.
    pub(super) lasts: Duration,
}

impl Injection<'_> {
    /// Injects and heals a fault. Returns a description of what was done.
    pub(super) fn make(&mut self, fault: Fault) -> Result<String, String> {
        let ends_node =
            matches!(fault, Fault::Kill | Fault::Restart | Fault::NewAddress | Fault::DiskFailure);
        let place = self.choose(|it| it != ELDER || !ends_node);
        let name = self.stage.member(place).name.clone();
        let detail = match fault {
            Fault::Kill => self.restart(place, Signal::KILL),
            Fault::Restart => self.restart(place, Signal::TERM),
            Fault::Stop => self.stop(place),
            Fault::Cut | Fault::CutOneWay | Fault::BadNetwork => self.disturb(place, fault),
            Fault::ClockStep => self.step_clock(place),
            Fault::DiskFull => self.fill_disk(place),
            Fault::SlowDisk => self.slow_disk(place),
            Fault::DiskFailure => self.fail_disks(place),
            Fault::NewAddress => self.move_node(place),
            Fault::Certificates => return self.renew_certificates(),
            Fault::JoinAndLeave => return self.replace_member(),
        };
        let detail = detail.map_err(|error| format!("{name}: {error}"))?;
        Ok(format!("{name} for {:.1?}{detail}", self.lasts))
    }

    fn choose(&mut self, is_fit: impl Fn(usize) -> bool) -> usize {
        let fit: Vec<usize> = self.stage.running().into_iter().filter(|it| is_fit(*it)).collect();
        fit[self.rng.usize(..fit.len())]
    }

    fn restart(&mut self, place: usize, signal: Signal) -> Result<String, String> {
        self.stage.end(self.board, place, Some(signal))?;
        self.board.pass(self.lasts)?;
        self.stage.start(self.board, place)?;
        Ok(String::new())
    }

    fn stop(&mut self, place: usize) -> Result<String, String> {
        self.stage.member(place).pause();
        let passed = self.board.pass(self.lasts);
        self.stage.member(place).resume();
        passed.map(|()| String::new())
    }

    fn disturb(&mut self, place: usize, fault: Fault) -> Result<String, String> {
        let other = self.choose(|it| it != place);
        let way = self.rng.u8(..3);
        let other_name = &self.stage.places[other].member.name;
        let network = self.stage.network.as_ref()?;
        let bad = Conditions {
            loss: 0.05,
            jitter: Duration::from_millis(20),
            reordering: 0.05,
            bits_per_second: Some(4_000_000),
            ..Conditions::delayed(40)
        };
        let (is_hit, detail): (&dyn Fn(usize, usize) -> bool, _) = match (fault, way) {
            (Fault::CutOneWay, 0) => (&|from, _| from == place, ", outbound".to_owned()),
            (Fault::CutOneWay, 1) => (&|_, to| to == place, ", inbound".to_owned()),
            (Fault::CutOneWay, _) => {
                (&|from, to| (from, to) == (place, other), format!(", to {other_name}"))
            }
            _ => (&|from, to| from == place || to == place, String::new()),
        };
        let hit = if fault == Fault::BadNetwork { bad } else { Conditions::cut() };
        let before = network.lost_count();
        network.set_all(|from, to| if is_hit(from, to) { hit } else { Conditions::default() });
        self.board.pass(self.lasts)?;
        let lost = || network.lost_count() - before;
        self.board.until("a lost packet", || (lost() > 0).then_some(()).ok_or_else(String::new))?;
        network.heal();
        Ok(format!("{detail}, {} packets lost", lost()))
    }

    /// Steps the clock forwards or backwards, within or beyond `--max-clock-drift`. Correcting the
    /// clock afterwards is a second step.
    fn step_clock(&mut self, place: usize) -> Result<String, String> {
        let offset_ms: i32 = [-5_000, -300, 300, 5_000][self.rng.usize(..4)];
        for offset_ms in [offset_ms, 0] {
            self.stage.places[place].clock.as_ref()?.set(offset_ms)?;
            let member = self.stage.member(place);
            self.board.until("the clock step", || {
                let skew_ms = member.metric("gridkv_cluster_clock_skew_ms");
                let is_seen = skew_ms.abs_diff(offset_ms.unsigned_abs().into()) < 150;
                is_seen.then_some(()).ok_or_else(|| format!("it is {skew_ms} ms off"))
            })?;
            if offset_ms != 0 {
                self.board.pass(self.lasts)?;
            }
        }
        Ok(format!(", by {offset_ms} ms"))
    }

    /// Fills the disk. The WAL still has space in files that it created earlier, so large values
    /// are written to use that up.
    fn fill_disk(&mut self, place: usize) -> Result<String, String> {
        let mut caller = Caller::new(vec![self.stage.member(place).endpoint()], None);
        let ballast = "b".repeat(100_000);
        let mut count = 0;
        let site = &mut self.stage.places[place];
        let disk = site.disk.as_ref()?;
        // `lsm` treats this much free space as full. If it really runs out of space, it needs a
        // restart: see `backends.md`.
        let is_lsm = site.member.arguments.iter().any(|it| it == "lsm");
        let spared_bytes = if is_lsm { 256 << 20 } else { 0 };
        self.board.until("a full disk", || {
            for _ in 0..4 {
                disk.fill(spared_bytes)?;
                caller.ask(&["SET", &format!("ballast:{count}"), &ballast, "EX", "10"]);
                count += 1;
            }
            let is_full = site.member.status()["reasons"].to_string().contains("disk is full");
            is_full.then_some(()).ok_or_else(|| format!("not after {count} long values"))
        })?;
        self.board.pass(self.lasts)?;
        disk.empty()?;
        Ok(format!(", after {count} long values"))
    }

    fn slow_disk(&mut self, place: usize) -> Result<String, String> {
        let disk = self.stage.places[place].disk.as_ref()?;
        let began_at = Instant::now();
        let mut count = 0;
        // Use a separate generator: the number of stalls depends on the machine, and must not
        // affect later faults.
        let mut rng = self.rng.fork();
        while began_at.elapsed() < self.lasts {
            let frozen = disk.freeze()?;
            let most_ms = if rng.u8(..4) == 0 { 5_000 } else { 500 };
            self.board.pass(Duration::from_millis(rng.u64(100..most_ms)))?;
            drop(frozen);
            count += 1;
        }
        Ok(format!(", {count} stalls"))
    }

    /// Shuts down the file system of one or two running nodes, and later restarts them on what
    /// reached the disk. With two, no write can reach a quorum, and no rejected one may survive.
    fn fail_disks(&mut self, place: usize) -> Result<String, String> {
        let other = self.choose(|it| it != ELDER && it != place);
        let places = &[place, other][..self.rng.usize(1..=2)];
        self.board.notes().has_failed_disk = true;
        for &place in places {
            self.stage.places[place].disk.as_ref()?.shut_down()?;
        }
        self.board.pass(self.lasts)?;
        for &place in places {
            self.stage.end(self.board, place, Some(Signal::KILL))?;
            let disk = self.stage.places[place].disk.as_ref()?;
            disk.unmount()?;
            self.board.until("the disk to be released", || disk.remount())?;
        }
        places.iter().try_for_each(|it| self.stage.start(self.board, *it))?;
        self.board.notes().has_failed_disk = false;
        Ok(format!(", on {} of 3 nodes", places.len()))
    }

    fn move_node(&mut self, place: usize) -> Result<String, String> {
        self.stage.end(self.board, place, Some(Signal::KILL))?;
        let address = match &mut self.stage.network {
            Ok(network) => network.new_address(place)?,
            Err(_) => free_address(),
        };
        self.stage.member(place).move_to(address);
        self.board.pass(self.lasts)?;
        self.stage.start(self.board, place)?;
        Ok(format!(", now at {address}"))
    }

    /// Rotates the client certificates and the cluster secret with which nodes certify their keys,
    /// following the documented procedure.
    fn renew_certificates(&mut self) -> Result<String, String> {
        let [old, new] = [0, 1].map(|step| format!("secret-{}", self.stage.secret + step));
        for secrets in [format!("{old} {new}"), format!("{new} {old}"), new] {
            for place in self.stage.running() {
                let mut caller = Caller::new(vec![self.stage.member(place).endpoint()], None);
                self.board.until("a new secret", || {
                    match caller.ask(&["CONFIG", "SET", "cluster-secret", &secrets]) {
                        CallOutcome::Value(reply) if reply == ok() => Ok(()),
                        other => Err(format!("{other:?}")),
                    }
                })?;
            }
        }
        self.stage.secret += 1;
        for place in self.stage.running() {
            let place = &self.stage.places[place];
            let new = certificate::renew(&place.directory).map_err(|error| error.to_string())?;
            let is_shown = || certificate::is_shown(place.tls_address, &new);
            self.board.until("a new certificate", || is_shown().map_err(|it| it.to_string()))?;
        }
        Ok("of all nodes, and the cluster's secret".to_owned())
    }

    /// Waits until slots have been rebalanced across `member_count` members. There is no overall
    /// time limit as long as migration makes progress.
    fn await_rebalancing(&mut self, member_count: usize) -> Result<(), String> {
        let elder = self.stage.member(ELDER);
        let mut left = u64::MAX;
        while left > 0 {
            left = self.board.until("slots to move", || {
                let status = elder.status();
                let moving = status["moving"].as_u64().unwrap_or(0);
                let has_begun = moving > 0 || alive_count(&status) == member_count;
                (has_begun && moving < left).then_some(moving).ok_or_else(|| status.to_string())
            })?;
        }
        Ok(())
    }

    fn replace_member(&mut self) -> Result<String, String> {
        let old = self.choose(|it| it != ELDER);
        self.board.notes().moves += 1;
        let new = self.stage.add(self.board)?;
        self.await_rebalancing(4)?;
        self.stage.recover(self.board)?;
        let admin = self.stage.member(old).program().admin.to_string();
        self.board.until("`gridkv leave`", || {
            let ended = program::run(program::command(&["leave", "--no-wait", "--admin", &admin]));
            ended.status.success().then_some(()).ok_or(ended.err)
        })?;
        self.await_rebalancing(3)?;
        self.stage.end(self.board, old, None)?;
        self.stage.recover(self.board)?;
        self.board.notes().moves += 1;
        let [old, new] = [old, new].map(|place| &self.stage.places[place].member.name);
        Ok(format!("{new} for {old}"))
    }
}
