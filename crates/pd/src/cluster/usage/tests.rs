//! Shares, the warm-up and the sizes of responses. `kv_server::tasks::tenants` has the model of both sides.

use prost::Message;
use proto::ferrite_tenant::{KeyspacePolicy, Quota};

use super::*;

const QUOTA: Quota = Quota {
    space_bytes: 100,
    requests_per_second: 900,
    gc_life_time_ms: 0,
    priority: 0,
};

struct Rig {
    reports: UsageReports,
    now: MonoTime,
    sequences: Vec<u64>,
}

impl Rig {
    fn new(stores: usize, keyspaces: u32) -> Rig {
        let limited = |id| KeyspacePolicy {
            id,
            quota: Some(QUOTA),
            ..Default::default()
        };
        let policy = Policy {
            version: 1,
            keyspaces: (0..keyspaces).map(limited).collect(),
            ..Default::default()
        };
        let all = Vec::from_iter((0..keyspaces).map(|id| KeyspaceMeta {
            id,
            ..Default::default()
        }));
        let mut reports = UsageReports::default();
        reports.follow(&Arc::new(policy), &all, stores);
        Rig {
            reports,
            now: MonoTime(1_000_000_000),
            sequences: vec![0; stores],
        }
    }

    /// Reports the usage of keyspace 0.
    fn sync(&mut self, store: usize, usage: Option<Usage>, is_complete: bool) -> SyncResponse {
        self.sequences[store] += 1;
        let report = SyncRequest {
            store_id: store as u64,
            version: 1,
            sequence: self.sequences[store],
            usage: Vec::from_iter(usage),
            is_complete,
            ..Default::default()
        };
        self.reports.retain_stores(self.now, |_| true);
        self.reports.sync(self.now, report)
    }

    /// Each store's client sends as much of `offered` as it is allowed.
    fn run(&mut self, shares: &mut [f64; 3], offered: [f64; 3], rounds: usize) {
        for _ in 0..rounds {
            for (at, share) in shares.iter_mut().enumerate() {
                let sent = offered[at].min(*share);
                let usage = rates(sent, if sent < offered[at] { sent } else { 0.0 });
                *share = self.sync(at, Some(usage), true).allowances[0].requests_per_second;
            }
        }
    }
}

fn rates(requests_per_second: f64, throttled_per_second: f64) -> Usage {
    Usage {
        requests_per_second,
        throttled_per_second,
        ..Usage::default()
    }
}

#[test]
fn a_rate_quota_follows_the_demand() {
    let (mut rig, mut shares) = (Rig::new(3, 1), [0.0; 3]);
    rig.run(&mut shares, [0.0; 3], 1);
    assert_eq!(shares, [300.0; 3]);
    rig.run(&mut shares, [9000.0, 0.0, 0.0], 3);
    assert_eq!(shares.map(f64::round), [870.0, 15.0, 15.0]);
    rig.run(&mut shares, [0.0, 0.0, 600.0], 3);
    assert!(shares[2] > 600.0, "{shares:?}");
    rig.run(&mut shares, [9000.0; 3], 30);
    assert!(shares.iter().all(|share| *share > 100.0), "{shares:?}");
    assert!((shares.iter().sum::<f64>() - 900.0).abs() < 20.0, "{shares:?}");
}

#[test]
fn a_new_leader_does_not_lift_a_space_quota_before_the_stores_report() {
    let mut rig = Rig::new(3, 1);
    // Each store leads one region. A report without a number gets all allowances.
    let is_full = |rig: &mut Rig, store: u8, space_bytes| {
        let part = RegionSpace {
            keyspace: 0,
            start: vec![store].into(),
            end: vec![store + 1].into(),
            space_bytes,
        };
        let report = SyncRequest {
            store_id: store.into(),
            regions: vec![part],
            ..Default::default()
        };
        rig.reports.sync(rig.now, report).allowances[0].is_full
    };
    let part = QUOTA.space_bytes.div_ceil(3);
    assert_eq!(
        [0, 1, 2].map(|store| is_full(&mut rig, store, part)),
        [None, None, Some(true)]
    );
    assert_eq!(Vec::from_iter(rig.reports.full()), [0]);
    rig.now = rig.now + WARM_UP;
    assert_eq!(is_full(&mut rig, 0, part), Some(true), "the others' space still counts");
    assert_eq!(is_full(&mut rig, 0, part - 3), Some(false));
    assert_eq!(rig.reports.full().count(), 0);
}

#[test]
fn a_new_leader_waits_longer_for_a_store_that_is_still_reporting() {
    let mut rig = Rig::new(2, 1);
    assert_eq!(
        rig.sync(0, None, true).allowances[0].is_full,
        None,
        "it was complete for another leader"
    );
    rig.now = rig.now + WARM_UP;
    assert_eq!(rig.sync(0, None, false).allowances, []);
    assert_eq!(rig.sync(0, None, true).allowances[0].is_full, Some(false));
}

#[test]
fn responses_do_not_grow_with_idle_tenants_or_stores() {
    for (stores, keyspaces) in [(3, 100), (30, 1000)] {
        let mut rig = Rig::new(stores, keyspaces);
        let mut round = |rate: Option<f64>| {
            let usage = |store| rate.filter(|_| store == 0).map(|rate| rates(rate, 0.0));
            (0..stores)
                .map(|store| rig.sync(store, usage(store), true).allowances.len())
                .sum::<usize>()
        };
        (0..3).for_each(|_| _ = round(None));
        let offered = [None, Some(5.0), Some(400.0), Some(420.0), Some(380.0), None, None];
        assert_eq!(offered.map(round), [0, 1, stores, 1, 1, stores, 0]);
        assert_eq!(rig.sync(0, None, true).encoded_len(), 2);

        let old = rig.reports.history.current().clone();
        let mut new = Policy {
            version: 2,
            ..old.clone()
        };
        new.keyspaces.remove(50);
        rig.reports.follow(&Arc::new(new.clone()), &[], stores);
        let response = rig.sync(0, None, true);
        assert!(response.encoded_len() < 32, "{response:?}");
        assert_eq!(policy::apply(new.clone(), response.edits.clone()), None);
        assert_eq!(policy::apply(old, response.edits), Some(new));
    }
}
