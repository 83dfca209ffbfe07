//! A new leader learns the regions from stores that run the real [`Outbox`].

use proptest::prelude::*;

use super::*;
use crate::cluster::outbox::{BATCH_MAX, Outbox};
use crate::machine::routes::{HOLD_MAX, QUIET_AFTER, ROUTINE_MAX};
use crate::wire::{receipt_of_wire, receipt_to_wire};

const STORES: u64 = 3;

struct Cluster {
    bench: Bench,
    outboxes: Vec<Outbox>,
    regions: u64,
    term: u64,
    /// The heartbeats that PD has received.
    sent: usize,
}

fn boundary(at: u64) -> Bytes {
    Bytes::copy_from_slice(&at.to_be_bytes())
}

fn id(at: u64) -> RegionId {
    RegionId(1000 + at)
}

impl Cluster {
    fn new(regions: u64) -> Cluster {
        let mut bench = Bench::bootstrapped();
        for id in 2..=STORES {
            bench.must_ask(Request::PutStore(store(id)));
        }
        let outboxes = (0..STORES).map(|_| Outbox::default()).collect();
        Cluster {
            bench,
            outboxes,
            regions,
            term: 0,
            sent: 0,
        }
    }

    fn info(&self, at: u64) -> RegionInfo {
        let peers = Vec::from_iter((0..STORES).map(|nth| peer(10 * id(at).0 + nth, (at + nth) % STORES + 1)));
        let bound = |at: u64| {
            if at.is_multiple_of(self.regions) {
                Bytes::new()
            } else {
                boundary(at)
            }
        };
        let mut region = region(id(at).0, b"", b"", 2, &peers);
        (region.start_key, region.end_key) = (bound(at), bound(at + 1));
        heartbeat(region, self.term)
    }

    fn report(&mut self, regions: Range<u64>) {
        for at in regions {
            let info = self.info(at);
            self.outboxes[(at % STORES) as usize].push(self.bench.now, info);
        }
    }

    /// PD restarts or is elected again, and every region has had an election meanwhile.
    fn elect(&mut self, restarts: bool) {
        if restarts {
            self.bench.crash(0);
        } else {
            let until = MonoTime(u64::MAX);
            let events = [LogEvent::Follows { leader: None }, LogEvent::Leads, LogEvent::Lease { until }];
            self.bench.step(events.map(Event::Log).into());
        }
        self.term += 1;
        self.outboxes.iter_mut().for_each(Outbox::reset);
    }

    /// Each store sends a batch.
    fn round(&mut self) {
        for outbox in &mut self.outboxes {
            let (heartbeats, has_backlog) = (outbox.take_batch(), Some(outbox.due().is_some()));
            self.sent += heartbeats.len();
            match self
                .bench
                .must_ask(ClusterRequest::RegionHeartbeats { heartbeats, has_backlog })
            {
                Reply::RegionHeartbeats { responses, receipt } if responses.is_empty() => {
                    outbox.on_receipt(self.bench.now, receipt_of_wire(receipt_to_wire(&receipt)))
                }
                other => panic!("{other:?}"),
            }
        }
    }

    /// Every region reports. Returns how many of the heartbeats PD has received.
    fn interval(&mut self) -> usize {
        self.round();
        self.sent = 0;
        self.report(0..self.regions);
        while self.outboxes.iter().any(|outbox| outbox.due().is_some()) {
            self.round();
        }
        self.sent
    }

    /// Checks that each kind of lookup around the region `at` gets the current regions within four batches per store.
    fn must_answer(&mut self, at: u64) {
        let found = |at| Arc::new(self.info(at));
        let one = |lookup, at| (ClusterRequest::Regions(vec![lookup]), Reply::Regions(vec![Some(found(at))]));
        let scan = ClusterRequest::Scan {
            ranges: vec![
                KeyRange::key(boundary(at - 9)),
                KeyRange::new(&boundary(at + 9), &Bytes::new()),
            ],
            limit: Some(21),
            no_gaps: false,
        };
        let cases = [
            one(Lookup::Key(boundary(at)), at),
            one(Lookup::Id(id(at + 2)), at + 2),
            one(Lookup::Previous(boundary(at - 2)), at - 3),
            (
                scan,
                Reply::Scanned([at - 9].into_iter().chain(at + 9..at + 29).map(found).collect()),
            ),
        ];
        let asked = cases.map(|(request, expected)| (self.bench.send(request), expected));
        (0..4).for_each(|_| self.round());
        for (token, expected) in asked {
            assert_eq!(self.bench.take_reply(token), Some(Ok(expected)));
        }
    }
}

#[test]
fn a_lookup_waits_for_the_same_number_of_heartbeats_among_ten_times_the_regions() {
    for regions in [3_000, 30_000] {
        let mut cluster = Cluster::new(regions);
        cluster.elect(true);
        cluster.report(0..regions);
        cluster.round();
        cluster.must_answer(regions - 100);
        assert_eq!(cluster.sent, 5 * STORES as usize * BATCH_MAX);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(6))]

    /// An election can interrupt the learning, and leave a directory that is partly stale and partly empty.
    #[test]
    fn no_lookup_gets_a_gap_or_a_route_of_an_earlier_term(
        terms in prop::collection::vec((prop::bool::weighted(0.2), 1..4, 10..2_970_u64), 3)
    ) {
        let mut cluster = Cluster::new(3_000);
        for (restarts, rounds, at) in terms {
            cluster.elect(restarts);
            cluster.report(0..3_000);
            (0..rounds).for_each(|_| cluster.round());
            cluster.must_answer(at);
        }
    }
}

#[test]
fn a_lookup_of_a_region_without_a_leader_waits_only_briefly_and_only_at_a_new_leader() {
    let mut cluster = Cluster::new(10);
    let hold = |cluster: &mut Cluster| {
        cluster.report(0..9);
        cluster.round();
        let token = cluster.bench.send(ClusterRequest::Regions(vec![Lookup::Id(id(9))]));
        assert_eq!(cluster.bench.take_reply(token), None);
        token
    };
    let token = hold(&mut cluster);
    cluster.elect(false);
    assert_eq!(cluster.bench.take_reply(token), Some(Err(Error::NotLeader)));

    let token = hold(&mut cluster);
    cluster.bench.now = cluster.bench.now + HOLD_MAX;
    cluster.round();
    assert_eq!(cluster.bench.take_reply(token), Some(Ok(Reply::Regions(vec![None]))));
    cluster.bench.now = cluster.bench.now + HOLD_MAX;
    assert_eq!(cluster.bench.must_find(Lookup::Id(id(9))), None);
}

#[test]
fn idle_regions_report_less_often_until_there_is_something_to_schedule() {
    let regions = ROUTINE_MAX + 4;
    let mut cluster = Cluster::new(regions as u64);
    assert_eq!(cluster.interval(), regions);
    // PD notices first that the stores send no heartbeats of their own.
    for _ in 0..2 {
        cluster.bench.now = cluster.bench.now + QUIET_AFTER;
        cluster.report(0..1);
        cluster.round();
    }
    assert_eq!([cluster.interval(), cluster.interval()], [regions / 2; 2]);
    cluster.bench.must_ask(Request::PutStore(store(STORES + 1)));
    assert_eq!(cluster.interval(), regions);
}
