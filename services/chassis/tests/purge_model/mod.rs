//! A seeded model of purges, which the tests of the build cache and of the thumbnail service include.
//!
//! Two real servers share their tiers. A seed draws puts, gets and purges under each spelling of a name, between outages, delays,
//! full disks and restarts. Every put has a higher version than the last, so an acknowledged purge sets a *floor*:
//!
//! - The server that acknowledged it never again returns a version up to the floor. Nor does one with a new disk.
//! - Another server of the same cluster stops returning one after [`Service::DELAY`], while it can reach the cluster.
//!
//! `PURGE_MODEL_SEED` sets the first seed, and `PURGE_MODEL_SECONDS` sets how long further seeds run. A seed fixes the steps, but
//! not their timing. `cargo xtask cluster purges` sets both.

pub mod http;
mod server;

use std::collections::BTreeMap;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::Duration;

use base::MonoTime;
use test_cluster::Cluster;

pub use self::server::Addrs;
use self::server::Server;

/// What another server may take beyond the delay: its longest backoff from the cluster, and a margin for a busy machine.
const GRACE: Duration = Duration::from_secs(45);
/// Enough purges to grow any list of them beyond its last block.
const BURST: u64 = 180;

/// A service under test, with the tier or the origin behind it. A `choice` is a random number, which selects a spelling.
pub trait Service: Clone + Send + 'static {
    const PROGRAM: &str;
    const NAMES: usize;
    /// The documented time in which a purge reaches the other servers of a cluster.
    const DELAY: Duration;

    fn new(seed: u64, dir: &Path) -> Self;
    fn config(&self, addrs: &Addrs, disk: &Path, cluster: Option<&[String]>) -> String;
    fn put(&self, server: &Addrs, name: usize, version: u64, choice: u64);
    /// Returns the version of a hit.
    fn get(&self, server: &Addrs, name: usize, choice: u64) -> Option<u64>;
    /// Returns the names that are purged, or none after an error. A service with an origin first puts `next_version` there.
    fn purge(&self, server: &Addrs, name: usize, next_version: u64, choice: u64) -> Vec<usize>;
    /// Purges a name that was never put. Returns true if that is acknowledged.
    fn purge_other(&self, server: &Addrs, number: u64) -> bool;
    /// Like [`Service::purge`], but lets one server find out by itself that the name is gone. Returns true if it has.
    fn withdraw(&self, server: &Addrs, name: usize, next_version: u64) -> bool;
    /// Is called before a server starts with an empty disk.
    fn before_new_disk(&self) {}
    /// Makes the tier or the origin fail or delay, or ends that with `None`.
    fn disturb(&self, choice: Option<u64>);
}

struct Run<S> {
    service: S,
    servers: [Server; 2],
    cluster: Option<Cluster>,
    /// Since when the cluster has been reachable.
    cluster_up: Option<MonoTime>,
    random: u64,
    version: u64,
    /// The floor of each name on each server.
    floors: [Vec<u64>; 2],
    /// The floor of each name in the tiers, and when it was set.
    shared_floors: Vec<(u64, MonoTime)>,
    background: Vec<JoinHandle<()>>,
    counts: BTreeMap<&'static str, u64>,
}

/// Runs the model. Odd seeds have a cluster.
pub fn run<S: Service>() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("is a number"));
    let (first, seconds) = (number("PURGE_MODEL_SEED").unwrap_or(0), number("PURGE_MODEL_SECONDS"));
    let end = MonoTime::now() + Duration::from_secs(seconds.unwrap_or(0));
    let has_small_disks = testkit::has_or_skip(testkit::Capability::TmpfsMounts);
    for seed in (first..).take_while(|seed| *seed < first + 2 || MonoTime::now() < end) {
        println!("PURGE_MODEL_SEED={seed}");
        let dir = tempfile::tempdir().expect("a directory");
        let mut run = Run::<S>::start(seed, dir.path(), has_small_disks);
        (0..if seconds.is_some() { 200 } else { 40 }).for_each(|_| run.step());
        run.finish();
        println!("seed {seed} passed: {:?}", run.counts);
    }
}

impl<S: Service> Run<S> {
    fn start(seed: u64, dir: &Path, has_small_disks: bool) -> Run<S> {
        let (service, cluster) = (S::new(seed, dir), (seed % 2 == 1).then(|| Cluster::one(&[])));
        let endpoints = cluster.as_ref().map(Cluster::endpoints);
        let config = |addrs: &Addrs, disk: &Path| service.config(addrs, disk, endpoints.as_deref());
        Run {
            servers: ["a", "b"].map(|name| Server::new(S::PROGRAM, dir.join(name), has_small_disks, config)),
            service,
            cluster_up: cluster.as_ref().map(|_| MonoTime::now()),
            cluster,
            random: seed,
            version: 1,
            floors: [vec![0; S::NAMES], vec![0; S::NAMES]],
            shared_floors: vec![(0, MonoTime::now()); S::NAMES],
            background: Vec::new(),
            counts: BTreeMap::new(),
        }
    }

    /// Returns the next number of a linear congruential generator.
    fn draw(&mut self) -> u64 {
        self.random = self
            .random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        self.random >> 33
    }

    fn step(&mut self) {
        let (at, name, choice) = (self.draw() as usize % 2, self.draw() as usize % S::NAMES, self.draw());
        match self.draw() % 100 {
            0..25 => self.put(at, name, choice),
            25..50 => _ = self.get(at, name, choice),
            50..56 => self.get_in_background(at, name, choice),
            56..70 => _ = self.purge(at, name, choice),
            // An operator repeats a purge that fails.
            70..75 => _ = self.purge(at, name, choice) || self.repair_and_purge(at, name, choice),
            75..78 => self.withdraw(at, name),
            78..84 => {
                self.note("disturb", format_args!("{choice}"));
                self.service.disturb(Some(choice));
            }
            84..86 => self.fill_disk(at),
            86 => self.pause_cluster(),
            87..92 => self.restart(at, choice),
            _ => self.repair(),
        }
    }

    fn note(&mut self, event: &'static str, details: std::fmt::Arguments<'_>) {
        println!("  {event} {details}");
        *self.counts.entry(event).or_default() += 1;
    }

    fn put(&mut self, at: usize, name: usize, choice: u64) {
        let version = self.next_version();
        self.note("put", format_args!("name {name} on {at}: version {version}"));
        self.service.put(&self.servers[at].addrs, name, version, choice);
    }

    fn next_version(&mut self) -> u64 {
        self.version += 1;
        self.version
    }

    fn get(&mut self, at: usize, name: usize, choice: u64) -> Option<u64> {
        let (shared_floor, purged) = self.shared_floors[name];
        loop {
            let overdue = self
                .cluster_up
                .map(|up| MonoTime::now().since(up.max(purged) + S::DELAY))
                .unwrap_or_default();
            let version = self.service.get(&self.servers[at].addrs, name, choice)?;
            check_floor(at, name, version, self.floors[at][name]);
            if version > shared_floor || overdue.is_zero() {
                self.note("hit", format_args!("name {name} on {at}: version {version}"));
                return Some(version);
            }
            assert!(
                overdue < GRACE,
                "server {at} keeps version {version} of name {name}, which the other has purged"
            );
            self.note("late", format_args!("name {name} on {at}: by {overdue:?}"));
            std::thread::park_timeout(Duration::from_millis(200));
        }
    }

    fn get_in_background(&mut self, at: usize, name: usize, choice: u64) {
        let (service, addrs, floor) = (self.service.clone(), self.servers[at].addrs.clone(), self.floors[at][name]);
        self.background.push(base::thread::spawn("get", move || {
            if let Some(version) = service.get(&addrs, name, choice) {
                check_floor(at, name, version, floor);
            }
        }));
    }

    fn join_background(&mut self) {
        self.background
            .drain(..)
            .for_each(|get| get.join().expect("returns nothing that was purged"));
    }

    fn purge(&mut self, at: usize, name: usize, choice: u64) -> bool {
        let (floor, next) = (self.version, self.next_version());
        let names = self.service.purge(&self.servers[at].addrs, name, next, choice);
        let event = if names.is_empty() { "failed purge" } else { "purge" };
        self.note(
            event,
            format_args!("name {name} on {at}, choice {choice}: {names:?} up to version {floor}"),
        );
        for name in &names {
            (self.floors[at][*name], self.shared_floors[*name]) = (floor, (floor, MonoTime::now()));
        }
        !names.is_empty()
    }

    fn repair_and_purge(&mut self, at: usize, name: usize, choice: u64) -> bool {
        self.repair();
        self.purge(at, name, choice)
    }

    /// Nobody acknowledges a withdrawal, so it holds only if the server can save it, and not for downloads in flight.
    fn withdraw(&mut self, at: usize, name: usize) {
        self.join_background();
        let (floor, next) = (self.version, self.next_version());
        if self.service.withdraw(&self.servers[at].addrs, name, next) && self.cluster.is_none() && !self.servers[at].is_full() {
            self.note("withdraw", format_args!("name {name} on {at}: up to version {floor}"));
            self.floors[at][name] = floor;
        }
    }

    fn fill_disk(&mut self, at: usize) {
        if self.servers[at].fill_disk() {
            self.note("full disk", format_args!("on {at}"));
            let end = MonoTime::now() + Duration::from_secs(1);
            let _all_fit =
                (0..BURST).all(|number| MonoTime::now() < end && self.service.purge_other(&self.servers[at].addrs, number));
        }
    }

    fn pause_cluster(&mut self) {
        if let Some((cluster, _)) = self.cluster.as_ref().zip(self.cluster_up.take()) {
            cluster.nodes[0].pause();
            self.note("cluster outage", format_args!(""));
        }
    }

    fn restart(&mut self, at: usize, choice: u64) {
        let (is_graceful, is_replaced) = (choice % 4 == 1, choice % 4 == 2);
        self.note(
            "restart",
            format_args!("{at}, graceful: {is_graceful}, with a new disk: {is_replaced}"),
        );
        self.servers[at].stop(is_graceful);
        if is_replaced {
            self.service.before_new_disk();
            self.servers[at].empty_disk();
            self.floors[at] = self.shared_floors.iter().map(|(floor, _)| *floor).collect();
        }
        self.servers[at].start();
    }

    fn repair(&mut self) {
        self.note("repair", format_args!(""));
        self.service.disturb(None);
        self.servers.iter_mut().for_each(Server::free_disk);
        if let (Some(cluster), None) = (&self.cluster, self.cluster_up) {
            cluster.nodes[0].resume();
            self.cluster_up = Some(MonoTime::now());
        }
    }

    /// Reads everything after the delay and after a kill. Then checks that the service has not passed by failing.
    fn finish(&mut self) {
        self.repair();
        self.join_background();
        if self.cluster.is_some() {
            std::thread::park_timeout(S::DELAY);
        }
        for at in [0, 1, 0, 1] {
            (0..6 * S::NAMES).for_each(|number| _ = self.get(at, number % S::NAMES, (number / S::NAMES) as u64));
            self.restart(at, 0);
        }
        let shares = || {
            let is_purged = self.purge(0, 0, 0) && self.purge(1, 0, 0);
            self.put(0, 0, 0);
            let arrives = || Ok((self.get(1, 0, 0) == Some(self.version)).then_some(()));
            Ok(testkit::wait_until("it arrives", Duration::from_secs(4), arrives)
                .ok()
                .filter(|()| is_purged))
        };
        testkit::wait_until("a purged name is served again after a put", 2 * GRACE, shares).expect("the service works");
    }
}

fn check_floor(at: usize, name: usize, version: u64, floor: u64) {
    assert!(
        version > floor,
        "server {at} returned version {version} of name {name}, which is purged up to {floor}"
    );
}
