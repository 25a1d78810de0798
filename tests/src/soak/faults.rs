//! The faults of a soak test. Each one is injected, held for a while, and healed.
//!
//! If a fault could pass without affecting the node, it is held until the node has detected it.

use std::time::{Duration, Instant};

use fastrand::Rng;
use rustix::process::Signal;

use super::monitor::Monitor;
use super::overload::{self, Disks};
use super::setup::Setup;
use super::testbed::{ANCHOR, Testbed};
use super::{certificate, disconnects, full_disks};
use crate::cluster::failover::FailoverClient;
use crate::cluster::{alive_count, free_address};
use crate::network::Conditions;
use crate::server;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    Kill,
    Restart,
    Pause,
    Partition,
    OneWayPartition,
    BadNetwork,
    ClockStep,
    DiskFull,
    FullCluster,
    SlowDisk,
    HungDisk,
    DiskFailure,
    NewAddress,
    Certificates,
    JoinAndLeave,
    Disconnect,
    Overload,
    FillingOverload,
}

/// All faults, with their names for the command line and the report.
pub(super) const FAULTS: [(Fault, &str); 18] = [
    (Fault::Kill, "kill"),
    (Fault::Restart, "restart"),
    (Fault::Pause, "stop"),
    (Fault::Partition, "cut"),
    (Fault::OneWayPartition, "cut-one-way"),
    (Fault::BadNetwork, "bad-network"),
    (Fault::ClockStep, "clock-step"),
    (Fault::DiskFull, "disk-full"),
    (Fault::FullCluster, "full-cluster"),
    (Fault::SlowDisk, "slow-disk"),
    (Fault::HungDisk, "hung-disk"),
    (Fault::DiskFailure, "disk-failure"),
    (Fault::NewAddress, "new-address"),
    (Fault::Certificates, "certificates"),
    (Fault::JoinAndLeave, "join-and-leave"),
    (Fault::Disconnect, "disconnect"),
    (Fault::Overload, "overload"),
    (Fault::FillingOverload, "overload-disk"),
];

impl Fault {
    pub(super) const fn is_overload(self) -> bool {
        matches!(self, Self::Overload | Self::FillingOverload)
    }

    /// Returns true if nodes with this setup can have the fault, and keep their data through it.
    pub(super) const fn applies_to(self, setup: &Setup) -> bool {
        let has_budgets = setup.memory_bytes_max.is_some();
        match self {
            Self::Pause | Self::Disconnect => true,
            Self::Overload => has_budgets,
            Self::FillingOverload => has_budgets && setup.is_persistent,
            Self::Kill | Self::Restart => setup.is_cluster || setup.is_persistent,
            Self::DiskFull | Self::FullCluster | Self::SlowDisk | Self::DiskFailure => {
                setup.is_persistent
            }
            Self::HungDisk => setup.is_cluster && setup.is_persistent,
            Self::Partition
            | Self::OneWayPartition
            | Self::BadNetwork
            | Self::ClockStep
            | Self::NewAddress
            | Self::Certificates
            | Self::JoinAndLeave => setup.is_cluster,
        }
    }

    /// Returns the reason if this fault cannot be injected on this machine.
    pub(super) fn unavailable_reason(self, testbed: &Testbed) -> Option<&String> {
        let mut sites = testbed.sites.iter();
        match self {
            Self::Partition | Self::OneWayPartition | Self::BadNetwork => {
                testbed.network.as_ref().err()
            }
            Self::ClockStep => sites.find_map(|site| site.clock.as_ref().err()),
            Self::DiskFull
            | Self::FullCluster
            | Self::SlowDisk
            | Self::HungDisk
            | Self::FillingOverload
            | Self::DiskFailure => sites.find_map(|site| site.disk.as_ref().err()),
            _ => None,
        }
    }
}

/// The context for injecting one fault.
pub(super) struct Injector<'a> {
    pub(super) testbed: &'a mut Testbed,
    pub(super) monitor: &'a Monitor,
    pub(super) rng: &'a mut Rng,
    /// The names of the loads that an overload may have.
    pub(super) loads: &'a [String],
    /// How long the fault is held.
    pub(super) duration: Duration,
}

impl Injector<'_> {
    /// Injects and heals a fault. Returns a description of what was done.
    pub(super) fn inject(&mut self, fault: Fault) -> Result<String, String> {
        let stops_node =
            matches!(fault, Fault::Kill | Fault::Restart | Fault::NewAddress | Fault::DiskFailure);
        let spares_anchor = stops_node && self.testbed.setup.is_cluster;
        let site = self.choose_site(|it| it != ANCHOR || !spares_anchor);
        let name = self.testbed.member(site).name.clone();
        let detail = match fault {
            Fault::Kill => self.restart(site, Signal::KILL),
            Fault::Restart => self.restart(site, Signal::TERM),
            Fault::Pause => self.pause(site),
            Fault::Partition | Fault::OneWayPartition | Fault::BadNetwork => {
                self.impair_network(site, fault)
            }
            Fault::ClockStep => self.step_clock(site),
            Fault::DiskFull => self.fill_disk(site),
            Fault::SlowDisk => self.slow_disk(site),
            Fault::HungDisk => self.hang_disk(site),
            Fault::DiskFailure => self.fail_disks(site),
            Fault::NewAddress => self.move_node(site),
            Fault::Certificates => return self.renew_certificates(),
            Fault::JoinAndLeave => return self.replace_member(),
            Fault::Overload => return self.overload(Disks::Unchanged),
            Fault::FillingOverload => return self.overload(Disks::Filling),
            Fault::FullCluster => {
                return full_disks::run(self.testbed, self.monitor, self.duration);
            }
            Fault::Disconnect => {
                return disconnects::run(
                    self.testbed,
                    self.monitor,
                    self.rng.fork(),
                    self.duration,
                );
            }
        };
        let detail = detail.map_err(|error| format!("{name}: {error}"))?;
        Ok(format!("{name} for {:.1?}{detail}", self.duration))
    }

    fn choose_site(&mut self, is_eligible: impl Fn(usize) -> bool) -> usize {
        let eligible: Vec<usize> =
            self.testbed.running().into_iter().filter(|it| is_eligible(*it)).collect();
        eligible[self.rng.usize(..eligible.len())]
    }

    fn overload(&mut self, disks: Disks) -> Result<String, String> {
        overload::run(self.testbed, self.monitor, self.rng.fork(), self.duration, disks, self.loads)
    }

    fn restart(&mut self, site: usize, signal: Signal) -> Result<String, String> {
        self.testbed.stop(self.monitor, site, Some(signal))?;
        self.monitor.sleep(self.duration)?;
        self.testbed.start(self.monitor, site)?;
        Ok(String::new())
    }

    fn pause(&mut self, site: usize) -> Result<String, String> {
        self.testbed.member(site).pause();
        let result = self.monitor.sleep(self.duration);
        self.testbed.member(site).resume();
        result.map(|()| String::new())
    }

    fn impair_network(&mut self, site: usize, fault: Fault) -> Result<String, String> {
        let other = self.choose_site(|it| it != site);
        let direction = self.rng.u8(..3);
        let other_name = &self.testbed.sites[other].member.name;
        let network = self.testbed.network.as_ref()?;
        let bad = Conditions {
            loss: 0.05,
            jitter: Duration::from_millis(20),
            reordering: 0.05,
            bits_per_second: Some(4_000_000),
            ..Conditions::delayed(40)
        };
        let (is_affected, detail): (&dyn Fn(usize, usize) -> bool, _) = match (fault, direction) {
            (Fault::OneWayPartition, 0) => (&|from, _| from == site, ", outbound".to_owned()),
            (Fault::OneWayPartition, 1) => (&|_, to| to == site, ", inbound".to_owned()),
            (Fault::OneWayPartition, _) => {
                (&|from, to| (from, to) == (site, other), format!(", to {other_name}"))
            }
            _ => (&|from, to| from == site || to == site, String::new()),
        };
        let impaired = if fault == Fault::BadNetwork { bad } else { Conditions::partitioned() };
        let before = network.lost_count();
        network.set_all(
            |from, to| if is_affected(from, to) { impaired } else { Conditions::default() },
        );
        self.monitor.sleep(self.duration)?;
        let lost = || network.lost_count() - before;
        self.monitor
            .wait_for("a lost packet", || (lost() > 0).then_some(()).ok_or_else(String::new))?;
        network.heal();
        Ok(format!("{detail}, {} packets lost", lost()))
    }

    /// Steps the clock forwards or backwards, within or beyond `--max-clock-drift`. Correcting the
    /// clock afterwards is a second step.
    fn step_clock(&mut self, site: usize) -> Result<String, String> {
        let offset_ms: i32 = [-5_000, -300, 300, 5_000][self.rng.usize(..4)];
        for offset_ms in [offset_ms, 0] {
            self.testbed.sites[site].clock.as_ref()?.set(offset_ms)?;
            let member = self.testbed.member(site);
            self.monitor.wait_for("the clock step", || {
                let skew_ms = member.metric("gridkv_cluster_clock_skew_ms");
                let is_seen = skew_ms.abs_diff(offset_ms.unsigned_abs().into()) < 150;
                is_seen.then_some(()).ok_or_else(|| format!("it is {skew_ms} ms off"))
            })?;
            if offset_ms != 0 {
                self.monitor.sleep(self.duration)?;
            }
        }
        Ok(format!(", by {offset_ms} ms"))
    }

    /// Fills the disk. The WAL still has space in files that it created earlier, so large values
    /// are written to use that up.
    fn fill_disk(&mut self, index: usize) -> Result<String, String> {
        let mut caller = FailoverClient::new(vec![self.testbed.member(index).endpoint()], None);
        let ballast = "b".repeat(100_000);
        let mut count = 0;
        let site = &mut self.testbed.sites[index];
        self.monitor.wait_for("a full disk", || {
            for _ in 0..4 {
                site.fill_disk()?;
                caller.call(&["SET", &format!("ballast:{count}"), &ballast, "EX", "10"]);
                count += 1;
            }
            let is_full = site.member.status()["reasons"].to_string().contains("disk is full");
            is_full.then_some(()).ok_or_else(|| format!("not after {count} long values"))
        })?;
        self.monitor.sleep(self.duration)?;
        site.disk.as_ref()?.release()?;
        Ok(format!(", after {count} long values"))
    }

    fn slow_disk(&mut self, site: usize) -> Result<String, String> {
        let disk = self.testbed.sites[site].disk.as_ref()?;
        let started_at = Instant::now();
        let mut count = 0;
        // Use a separate generator: the number of stalls depends on the machine, and must not
        // affect later faults.
        let mut rng = self.rng.fork();
        while started_at.elapsed() < self.duration {
            let frozen = disk.freeze()?;
            let max_ms = if rng.u8(..4) == 0 { 5_000 } else { 500 };
            self.monitor.sleep(Duration::from_millis(rng.u64(100..max_ms)))?;
            drop(frozen);
            count += 1;
        }
        Ok(format!(", {count} stalls"))
    }

    /// Blocks all writes to a disk until another node has reported it and all writers are served.
    fn hang_disk(&mut self, site: usize) -> Result<String, String> {
        let other = self.choose_site(|it| it != site);
        let _frozen = self.testbed.sites[site].disk.as_ref()?.freeze()?;
        let started_at = Instant::now();
        let observer = self.testbed.member(other);
        self.monitor.wait_for("a report of the hung disk", || {
            let status = observer.status();
            let is_reported = status["reasons"].to_string().contains("disk");
            is_reported.then_some(()).ok_or_else(|| status.to_string())
        })?;
        let delay = started_at.elapsed();
        self.monitor.wait_for_writers()?;
        self.monitor.sleep(self.duration)?;
        Ok(format!(" after its report, which took {delay:.1?}"))
    }

    /// Shuts down the file system of one or two running nodes, and later restarts them on what
    /// reached the disk. With two, no write can reach a quorum, and no rejected one may survive.
    fn fail_disks(&mut self, site: usize) -> Result<String, String> {
        let mut sites = vec![site];
        if self.testbed.setup.is_cluster {
            sites.push(self.choose_site(|it| it != ANCHOR && it != site));
            sites.truncate(self.rng.usize(1..=2));
        }
        self.monitor.state().has_failed_disk = true;
        for &site in &sites {
            self.testbed.sites[site].disk.as_ref()?.shut_down()?;
        }
        self.monitor.sleep(self.duration)?;
        for &site in &sites {
            self.testbed.stop(self.monitor, site, Some(Signal::KILL))?;
            let disk = self.testbed.sites[site].disk.as_ref()?;
            disk.unmount()?;
            self.monitor.wait_for("the disk to be released", || disk.remount())?;
        }
        sites.iter().try_for_each(|it| self.testbed.start(self.monitor, *it))?;
        self.monitor.state().has_failed_disk = false;
        Ok(format!(", on {} of {} nodes", sites.len(), self.testbed.setup.node_count()))
    }

    fn move_node(&mut self, site: usize) -> Result<String, String> {
        self.testbed.stop(self.monitor, site, Some(Signal::KILL))?;
        let address = match &mut self.testbed.network {
            Ok(network) => network.new_address(site)?,
            Err(_) => free_address(),
        };
        self.testbed.member(site).set_address(address);
        self.monitor.sleep(self.duration)?;
        self.testbed.start(self.monitor, site)?;
        Ok(format!(", now at {address}"))
    }

    /// Rotates the client certificates and the cluster secret with which nodes certify their keys,
    /// following the documented procedure.
    fn renew_certificates(&mut self) -> Result<String, String> {
        let [old, new] = [0, 1].map(|step| format!("secret-{}", self.testbed.secret_serial + step));
        for secrets in [format!("{old} {new}"), format!("{new} {old}"), new] {
            for site in self.testbed.running() {
                let mut caller =
                    FailoverClient::new(vec![self.testbed.member(site).endpoint()], None);
                let request = ["CONFIG", "SET", "cluster-secret", &secrets];
                self.monitor.wait_for("a new secret", || caller.try_call_ok(&request))?;
            }
        }
        self.testbed.secret_serial += 1;
        for site in self.testbed.running() {
            let site = &self.testbed.sites[site];
            let new = certificate::renew(&site.directory).map_err(|error| error.to_string())?;
            let verify = || certificate::verify(site.tls_address, &new);
            self.monitor.wait_for("a new certificate", || verify().map_err(|it| it.to_string()))?;
        }
        Ok("of all nodes, and the cluster's secret".to_owned())
    }

    /// Waits until slots have been rebalanced across `member_count` members. There is no overall
    /// time limit as long as migration makes progress.
    fn await_rebalancing(&mut self, member_count: usize) -> Result<(), String> {
        let anchor = self.testbed.member(ANCHOR);
        let mut remaining = u64::MAX;
        while remaining > 0 {
            remaining = self.monitor.wait_for("slots to move", || {
                let status = anchor.status();
                let moving = status["migrating_slots"].as_u64().unwrap_or(0);
                let has_started = moving > 0 || alive_count(&status) == member_count;
                if has_started && moving < remaining { Ok(moving) } else { Err(status.to_string()) }
            })?;
        }
        Ok(())
    }

    fn replace_member(&mut self) -> Result<String, String> {
        let old = self.choose_site(|it| it != ANCHOR);
        let new = self.testbed.add_node(self.monitor)?;
        self.await_rebalancing(4)?;
        self.testbed.wait_healthy(self.monitor)?;
        let admin = self.testbed.member(old).program().admin.to_string();
        self.monitor.wait_for("`gridkv leave`", || {
            let output = server::run_cli(&["leave", "--no-wait", "--admin", &admin]);
            output.status.success().then_some(()).ok_or(output.stderr)
        })?;
        self.await_rebalancing(3)?;
        self.testbed.stop(self.monitor, old, None)?;
        self.testbed.wait_healthy(self.monitor)?;
        let [old, new] = [old, new].map(|site| &self.testbed.sites[site].member.name);
        Ok(format!("{new} for {old}"))
    }
}
