//! Tests of two stores whose heartbeats may be lost in either direction.

use base::PeerId;
use proto::metapb::{Peer, Region};

use super::*;
use crate::config::Config;

struct Pair {
    stores: [StoreLiveness; 2],
    /// By sender.
    is_cut: [bool; 2],
    has_region: [bool; 2],
    now: MonoTime,
}

impl Pair {
    fn new() -> Pair {
        Pair {
            stores: [1, 2].map(|id| StoreLiveness::new(StoreId(id), &Config::default())),
            is_cut: [false; 2],
            has_region: [true; 2],
            now: MonoTime(1),
        }
    }

    fn run(&mut self, seconds: u64) {
        for _ in 0..10 * seconds {
            self.now = self.now + Duration::from_millis(100);
            for from in [0, 1] {
                let neighbours = || [1, 2].map(StoreId).into_iter().filter(|_| self.has_region[from]).collect();
                let sent = self.stores[from].on_tick(self.now, neighbours).send;
                for beat in sent.iter().filter(|_| !self.is_cut[from]) {
                    self.stores[1 - from].on_message(beat, self.now);
                }
            }
        }
    }

    /// Returns whether each store reports its inbound and its outbound link as broken.
    fn reports(&self) -> [Option<(bool, bool)>; 2] {
        self.stores.each_ref().map(|store| {
            store
                .links()
                .first()
                .map(|link| (link.is_inbound_broken, link.is_outbound_broken))
        })
    }

    fn unreachable(&self) -> [usize; 2] {
        self.stores.each_ref().map(StoreLiveness::unreachable)
    }
}

#[test]
fn both_stores_learn_the_direction_of_a_broken_link() {
    let mut pair = Pair::new();
    for (is_cut, reports) in [
        ([true, false], [(false, true), (true, false)]),
        ([true, true], [(true, false), (true, false)]),
        ([false, true], [(true, false), (false, true)]),
        ([false, false], [(false, false), (false, false)]),
    ] {
        pair.is_cut = is_cut;
        pair.run(3);
        assert_eq!(pair.reports(), reports.map(Some));
        assert_eq!(pair.unreachable(), [usize::from(is_cut.contains(&true)); 2]);
    }
}

#[test]
fn a_store_without_the_region_replies_until_the_heartbeats_end() {
    let mut pair = Pair::new();
    pair.has_region[1] = false;
    pair.run(5);
    assert_eq!(pair.reports(), [Some((false, false)); 2]);
    pair.has_region[0] = false;
    pair.run(3);
    assert_eq!(pair.reports(), [None; 2]);
}

#[test]
fn leaderships_leave_a_store_without_pd_only_if_another_keeps_reaching_it() {
    let peer = |id| Peer {
        id,
        store_id: id,
        ..Peer::default()
    };
    let region = Region {
        peers: vec![peer(1), peer(2)],
        ..Region::default()
    };
    let mut pair = Pair::new();
    pair.run(10);
    // PD fails and returns. Store 1 is the first to notice the failure, and never reaches PD again.
    for (other_lacks_pd, seconds, successor) in [
        (false, 3, None),
        (true, 20, None),
        (false, 3, None),
        (false, 3, Some(PeerId(2))),
    ] {
        pair.stores[0].set_lacks_pd(true);
        pair.stores[1].set_lacks_pd(other_lacks_pd);
        pair.run(seconds);
        assert_eq!(pair.stores[0].successor(&region, 0), successor);
    }
    assert!(pair.stores[0].is_impaired());
    let error = pair.stores[1].check_transfer(&region, PeerId(1)).unwrap_err();
    assert!(error.to_string().contains("cannot reach PD"), "{error}");
}
