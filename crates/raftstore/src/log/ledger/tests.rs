//! Compares the ledger with a model that lists every mark on a disk.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;

const STORE: StoreId = StoreId(1);

#[derive(Clone, Default)]
struct Disk {
    ledger: Ledger,
    /// The number of each sync whose data the disk has, or whose loss a quarantine has answered for.
    syncs: BTreeSet<u64>,
}

#[derive(Default)]
struct World {
    disk: Disk,
    copies: Vec<Disk>,
    /// Each has a ledger, and the sync that its record stands for.
    witnesses: [(Ledger, Option<u64>); 3],
    clock: u64,
    detections: u32,
}

impl World {
    fn sync(&mut self) {
        self.clock += 1;
        self.disk.ledger.advance();
        self.disk.syncs.insert(self.clock);
    }

    fn has_lost(&self, sync: Option<u64>) -> bool {
        sync.is_some_and(|sync| !self.disk.syncs.contains(&sync))
    }

    /// Starts the store, which reaches only some witnesses. It may be killed before it has saved its ledger.
    fn start(&mut self, rng: &mut SmallRng) {
        loop {
            self.clock += 1;
            let reached = Vec::from_iter(self.witnesses.iter().filter(|_| rng.random_bool(0.5)));
            let records = Vec::from_iter(reached.iter().filter_map(|(ledger, _)| ledger.record_of(STORE)));
            let expected = self.disk.ledger.is_behind() || reached.iter().any(|(_, sync)| self.has_lost(*sync));
            let mut ledger = self.disk.ledger.clone();
            assert_eq!(ledger.start_run(self.clock, &records), expected);
            if rng.random_bool(0.2) {
                continue;
            }
            if expected {
                self.disk.syncs.extend(0..self.clock);
                self.detections += 1;
            }
            self.disk.ledger = ledger;
            return self.sync();
        }
    }

    fn exchange(&mut self, witness: usize) {
        let has_lost = self.has_lost(self.witnesses[witness].1);
        let (ledger, sync) = &mut self.witnesses[witness];
        ledger.observe(STORE, &self.disk.ledger);
        let record = ledger.record_of(STORE).unwrap();
        assert_eq!(self.disk.ledger.lacks(record), has_lost);
        if has_lost {
            self.disk.ledger.set_behind();
        } else {
            assert_eq!(record, self.disk.ledger.latest());
            *sync = self.disk.syncs.last().copied();
        }
    }
}

#[test]
fn a_store_is_behind_exactly_if_it_has_lost_a_recorded_sync() {
    let mut detections = 0;
    for seed in 0..300 {
        let (mut rng, mut world) = (SmallRng::seed_from_u64(seed), World::default());
        let has_rollbacks = seed > 50;
        world.start(&mut rng);
        for _ in 0..120 {
            match rng.random_range(0..12) {
                0 => world.start(&mut rng),
                1 => world.copies.push(world.disk.clone()),
                2 if has_rollbacks && !world.copies.is_empty() => {
                    world.disk = world.copies[rng.random_range(0..world.copies.len())].clone();
                    world.start(&mut rng);
                }
                3 => world.witnesses[rng.random_range(0..3)] = Default::default(),
                4..8 => world.exchange(rng.random_range(0..3)),
                _ => world.sync(),
            }
        }
        assert!(has_rollbacks || world.detections == 0, "seed {seed}");
        detections += world.detections;
    }
    assert!(detections > 300, "{detections}");
}

#[test]
fn neither_many_starts_nor_a_clock_that_goes_back_make_a_store_look_behind() {
    let (mut ledger, mut records) = (Ledger::default(), Vec::new());
    for now in (0..3 * RUNS_MAX as u64).rev() {
        assert!(!ledger.start_run(now, &records));
        assert!(is_later(ledger.latest(), records.last().copied()));
        records.push(ledger.latest());
    }
    assert_eq!(ledger.0.runs.len(), RUNS_MAX);
}
