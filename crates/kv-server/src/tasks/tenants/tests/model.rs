//! Runs the stores' and PD's sides of the exchange under lost, late and retried messages, restarts, splits and merges.
//! After each burst of faults, the totals and allowances must equal those computed from the data, and the exchange must fall quiet.

use std::collections::BTreeMap;

use pd::cluster::usage::UsageReports;
use proto::ferrite_tenant::Grant;
use proto::ferrite_tenant::grant::Scope;
use proto::keyspacepb::KeyspaceMeta;
use rand::prelude::*;
use rand::rngs::SmallRng;

use super::*;

const STORES: usize = 3;
const KEYSPACES_MAX: usize = 5;

#[derive(Default)]
struct Store {
    exchange: Exchange,
    policy: Policy,
    /// The requests per second that each keyspace sends.
    load: BTreeMap<u32, u32>,
}

#[derive(Default)]
struct World {
    now: MonoTime,
    pd: UsageReports,
    policy: Arc<Policy>,
    keyspaces: Vec<KeyspaceMeta>,
    stores: [Store; STORES],
    /// The leader of each region, by its start.
    regions: BTreeMap<Bytes, usize>,
    sizes: BTreeMap<Bytes, u64>,
    /// Reports that may still arrive, although nobody waits for their responses.
    late: Vec<SyncRequest>,
}

impl World {
    fn add_keyspace(&mut self) {
        let id = self.keyspaces.len() as u32;
        self.keyspaces.push(KeyspaceMeta {
            id,
            ..Default::default()
        });
    }

    fn report(&mut self, at: usize, is_readable: bool) -> SyncRequest {
        let Store { exchange, policy, load } = &mut self.stores[at];
        let ends = self.regions.keys().skip(1).cloned().chain([Bytes::new()]);
        let led = self.regions.iter().zip(ends).filter(|((_, leader), _)| **leader == at);
        exchange
            .parts
            .set_led(led.map(|((start, _), end)| KeyRange::new(start, &end)).collect());
        exchange.parts.maybe_divide();
        for part in exchange.parts.take_due() {
            let sizes = self.sizes.range(part.start.clone()..part.end.clone()).map(|(_, bytes)| bytes);
            exchange.parts.on_measured(&part, is_readable.then(|| sizes.sum()));
        }
        let usage = |(id, rate): (&u32, &u32)| Usage {
            keyspace: *id,
            requests_per_second: f64::from(*rate),
            ..Default::default()
        };
        SyncRequest {
            store_id: at as u64,
            usage: load.iter().map(usage).collect(),
            ..exchange.report(policy)
        }
    }

    fn deliver(&mut self, report: SyncRequest) -> SyncResponse {
        self.pd.follow(&self.policy, &self.keyspaces, STORES);
        self.pd.retain_stores(self.now, |_| true);
        self.pd.sync(self.now, report)
    }

    /// Returns true if both messages were only about the store's own requests.
    fn complete(&mut self, at: usize, report: SyncRequest) -> bool {
        let has_regions = !report.regions.is_empty();
        let (response, store) = (self.deliver(report), &mut self.stores[at]);
        let is_quiet = !has_regions
            && response.is_incremental
            && response.measure.is_empty()
            && response.allowances.iter().all(|each| store.load.contains_key(&each.keyspace));
        if let Some(new) = store.exchange.on_response(&store.policy, response) {
            store.policy = new;
        }
        assert_eq!(store.policy, *self.policy);
        is_quiet
    }

    fn step(&mut self, random: &mut SmallRng) {
        let (at, keyspace) = (
            random.random_range(0..STORES),
            random.random_range(0..self.keyspaces.len()) as u32,
        );
        let key = boundary(keyspace, &[random.random_range(0..3)]);
        match random.random_range(0..32) {
            0 => self.pd = UsageReports::default(),
            1 => {
                self.stores[at] = Store {
                    exchange: Exchange::new(random.random()),
                    ..Store::default()
                }
            }
            2 => self.now = self.now + INTERVAL * 6,
            3 if self.keyspaces.len() < KEYSPACES_MAX => self.add_keyspace(),
            4..=6 => _ = self.regions.insert(key, at),
            7..=8 => _ = self.regions.remove(&key),
            9..=10 => _ = self.stores[at].load.insert(keyspace, random.random_range(1..600)),
            11 => self.stores[at].load.clear(),
            12..=14 => self.change_policy(keyspace, random),
            15..=19 => {
                self.sizes.insert(key.clone(), random.random_range(0..100));
                for Store { exchange, .. } in &mut self.stores {
                    exchange
                        .parts
                        .on_changed(&KeyRange::key(key.clone()), |id| exchange.quotas.standing(id));
                }
            }
            20..=21 if !self.late.is_empty() => {
                let report = self.late.swap_remove(random.random_range(0..self.late.len()));
                self.deliver(report);
            }
            // A PD member in the same process installs the policy.
            22 => self.stores[at].policy = Policy::clone(&self.policy),
            _ => {
                let mut report = self.report(at, random.random_bool(0.9));
                // As in `PdLink::sync_tenants`.
                while random.random_bool(0.25) {
                    self.late.push(report.clone());
                    report.sequence += 2;
                }
                self.stores[at].exchange.on_sent(&report);
                match random.random_range(0..6) {
                    0 => self.late.push(report),
                    1 => _ = self.deliver(report),
                    _ => _ = self.complete(at, report),
                }
            }
        }
    }

    fn change_policy(&mut self, keyspace: u32, random: &mut SmallRng) {
        let (policy, scope) = (Arc::make_mut(&mut self.policy), Some(Scope::Keyspace(keyspace)));
        policy.version += 1;
        policy.grants.retain(|grant| grant.scope != scope);
        policy.grants.extend(random.random_bool(0.5).then(|| Grant {
            scope,
            ..Default::default()
        }));
        let entry = limited(keyspace, random.random_range(0..3) * 80, random.random_range(0..3) * 500);
        policy.keyspaces.retain(|each| each.id != keyspace);
        policy.keyspaces.extend(random.random_bool(0.8).then_some(entry));
        policy.keyspaces.sort_by_key(|each| each.id);
    }

    fn settle_and_check(&mut self, seed: u64) {
        for round in 0..8 {
            self.now = self.now + INTERVAL;
            for at in 0..STORES {
                let report = self.report(at, true);
                assert!(self.complete(at, report) || round < 7, "seed {seed}: store {at} is not quiet");
            }
        }
        for id in 0..self.keyspaces.len() as u32 {
            let context = format!("seed {seed}, keyspace {id}");
            let bytes: u64 = self
                .sizes
                .range(boundary(id, b"")..boundary(id + 1, b""))
                .map(|(_, bytes)| bytes)
                .sum();
            let rate: u32 = self.stores.iter().filter_map(|store| store.load.get(&id)).sum();
            let total = self.pd.total(id);
            assert_eq!(
                (total.space_bytes, total.requests_per_second),
                (bytes, f64::from(rate)),
                "{context}"
            );

            let entry = self.policy.keyspaces.iter().find(|each| each.id == id);
            let quota = entry.and_then(|entry| entry.quota).unwrap_or_default();
            let is_full = quota.space_bytes > 0 && bytes >= quota.space_bytes;
            assert_eq!(self.pd.full().any(|full| full == id), is_full, "{context}");
            let mut shares = 0.0;
            for quotas in self.stores.iter().map(|store| &store.exchange.quotas) {
                let seen = [quotas.standing(id) == Standing::Full, quotas.full_keyspaces().contains(&id)];
                assert_eq!(seen, [is_full; 2], "{context}");
                shares += quotas.meters().get(&id).map_or(0.0, |meter| meter.rate());
            }
            assert!((shares - quota.requests_per_second as f64).abs() < 0.1, "{context}: {shares}");
        }
    }
}

#[test]
fn incremental_totals_equal_a_recomputation() {
    for seed in 0..40 {
        let (mut world, mut random) = (World::default(), SmallRng::seed_from_u64(seed));
        world.regions.insert(Bytes::new(), 0);
        world.add_keyspace();
        for _ in 0..30 {
            (0..random.random_range(1..30)).for_each(|_| world.step(&mut random));
            world.settle_and_check(seed);
        }
    }
}
