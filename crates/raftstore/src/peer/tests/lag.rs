//! A leader serves a lagging follower only in its turn. Peer 2 is always current, and peer 3 lags.

use raft::eraftpb::Entry;
use raft::eraftpb::MessageType::MsgAppend;

use super::*;

const NONE: [u64; 0] = [];

struct Leader {
    peer: Peer,
    /// The last report.
    lags: Vec<Lag>,
}

impl Leader {
    /// Peer 3 responds, but lacks ten entries that are no longer in memory.
    fn new() -> Leader {
        let mut peer = lead_three_of_seed(1);
        peer.set_memory_pressure(MemoryPressure::Low);
        let mut leader = Leader { peer, lags: Vec::new() };
        leader.write(10);
        for _ in 0..20 {
            drop(leader.step([Event::Tick, from_peer(2, MsgHeartbeatResponse, 6, |_| {})]));
        }
        assert_eq!(leader.tick(1), 0);
        leader
    }

    /// The log no longer has the entries that peer 3 lacks.
    fn compacted() -> Leader {
        let mut leader = Leader::new();
        drop(leader.step([Event::DiscardLog]));
        assert_eq!(leader.lags[0].log_bytes, None);
        leader
    }

    fn step(&mut self, events: impl IntoIterator<Item = Event>) -> Effects {
        let mut fx = self.peer.step(START, events);
        self.lags = fx.lags.take().unwrap_or(std::mem::take(&mut self.lags));
        fx
    }

    fn write(&mut self, entries: usize) {
        for _ in 0..entries {
            let fx = self.step([write("k", Box::new(drop))]);
            drop(settle(&mut self.peer, START, fx));
            let fx = self.step([acknowledged(self.peer.last_index(), 6)]);
            drop(settle(&mut self.peer, START, fx));
        }
        let applied = self.peer.applied.index;
        drop(self.step([Event::Durable { applied }]));
    }

    /// Returns the number of fetches and snapshots that the leader has requested.
    fn tick(&mut self, ticks: usize) -> usize {
        let response = |id| from_peer(id, MsgHeartbeatResponse, 6, |_| {});
        let requests = (0..ticks).map(|_| self.step([Event::Tick, response(2), response(3)]));
        requests.map(|fx| fx.fetch.len() + fx.apply.len()).sum()
    }

    fn give_turn(&mut self) -> Effects {
        let lags = Some(self.lags.clone());
        self.step(turns(&Effects {
            lags,
            ..Effects::default()
        }))
    }

    /// Returns the index of the snapshot, if one has left.
    fn send_snapshot(&mut self) -> Option<u64> {
        self.give_turn().apply.first()?;
        let fx = self.step([generated(&self.peer)]);
        fx.send_snapshot[0].snapshot.as_ref().map(|meta| meta.index)
    }

    /// Answers each fetch with one large entry. Returns the indexes that are sent to peer 3.
    fn serve(&mut self, mut fx: Effects) -> Vec<u64> {
        let mut sent = Vec::new();
        loop {
            let appends = fx
                .send
                .iter()
                .filter(|sent| sent.kind == MsgAppend as u32 && sent.to.unwrap().id == 3);
            sent.extend(appends.flat_map(|append| &append.entries).map(|entry| entry.index));
            let Some(fetch) = fx.fetch.pop() else { return sent };
            let entries = vec![Entry {
                index: fetch.low,
                term: 6,
                data: vec![1; 100 << 10].into(),
                ..Entry::default()
            }];
            fx = self.step([Event::Fetched { fetch, entries }]);
        }
    }

    fn respond(&mut self, kind: raft::eraftpb::MessageType, index: u64, is_backlogged: bool) -> Vec<u64> {
        let fx = self.step([from_peer(3, kind, 6, |it| {
            (it.index, it.is_backlogged) = (index, is_backlogged)
        })]);
        self.serve(fx)
    }
}

fn sent(ok: bool) -> Event {
    Event::SnapshotSent { to: PeerId(3), ok }
}

#[test]
fn a_replay_waits_for_its_turn_and_sends_each_entry_once() {
    let mut leader = Leader::new();
    assert_eq!((leader.tick(20), leader.lags.len()), (0, 1));
    let fx = leader.give_turn();
    assert_eq!(leader.serve(fx), [6]);
    assert_eq!(
        leader.respond(MsgHeartbeatResponse, 0, false),
        NONE,
        "the probe is on its way"
    );
    assert_eq!(leader.respond(MsgAppendResponse, 6, false), [7, 8]);
    assert_eq!(leader.respond(MsgAppendResponse, 7, false), [9]);
    assert_eq!(leader.respond(MsgAppendResponse, 9, true), NONE);
    assert_eq!(leader.respond(MsgHeartbeatResponse, 0, true), NONE);
    assert_eq!(leader.respond(MsgHeartbeatResponse, 0, false), [10]);
    leader.respond(MsgAppendResponse, leader.peer.last_index(), false);
    assert_eq!(leader.lags, []);
}

#[test]
fn a_snapshot_is_taken_in_its_turn_and_the_log_after_it_is_kept() {
    let mut leader = Leader::compacted();
    let compact = |leader: &mut Leader| {
        leader.write(50);
        drop(leader.step([Event::CutLog(LogSize::default())]));
        leader.peer.first_index() - 1
    };
    assert_eq!(leader.tick(30), 0);
    leader.write(5);
    drop(leader.step([Event::TrimLog]));
    assert_eq!(leader.peer.first_index(), leader.peer.last_index() + 1, "a wait holds no log");
    let index = leader.send_snapshot().unwrap();
    assert_eq!(index, leader.peer.last_index());
    assert_eq!(compact(&mut leader), index);
    leader.tick(20);
    drop(leader.step([sent(true)]));
    assert!(leader.lags[0].is_after_snapshot && leader.lags[0].log_bytes.is_some());
    assert_eq!(compact(&mut leader), index);
    leader.respond(MsgAppendResponse, index + 70, false);
    assert_eq!(compact(&mut leader), index + 70);
}

#[test]
fn a_follower_that_never_advances_stops_holding_the_log() {
    let mut leader = Leader::new();
    drop(leader.give_turn());
    let first = leader.peer.first_index();
    for (ticks, expected) in [(280, first), (30, leader.peer.last_index() + 1)] {
        leader.tick(ticks);
        drop(leader.step([Event::LimitLog(LogSize::default())]));
        assert_eq!(leader.peer.first_index(), expected);
    }
}

#[test]
fn snapshots_are_taken_less_often_while_they_fail() {
    let (mut leader, mut attempts) = (Leader::compacted(), Vec::new());
    for tick in 0..150 {
        leader.tick(1);
        if leader.send_snapshot().is_some() {
            attempts.push(tick);
            drop(leader.step([sent(false)]));
        }
    }
    assert_eq!(attempts, [0, 1, 2, 4, 8, 16, 32, 64, 104, 144]);
}

#[test]
fn a_turn_ends_if_its_snapshot_cannot_be_taken_and_a_late_one_is_ignored() {
    let mut leader = Leader::compacted();
    leader.tick(1);
    let first = leader.lags.clone();
    drop(leader.give_turn());
    for _ in 0..30 {
        drop(leader.step([Event::Generated(None)]));
        assert_eq!(leader.lags[0].ticket, first[0].ticket);
        leader.tick(1);
    }
    drop(leader.step([Event::Generated(None)]));
    assert_ne!(leader.lags[0].ticket, first[0].ticket);
    leader.lags = first;
    assert_eq!(leader.send_snapshot(), None);
}

#[test]
fn a_lagging_follower_gets_no_leadership() {
    let mut leader = Leader::new();
    let (to, reply) = (PeerId(3), Box::new(drop));
    drop(leader.step([Event::TransferLeader { to, reply }]));
    leader.tick(1);
    assert_eq!(
        leader.peer.node.raft.lead_transferee, None,
        "writes would wait for its replay"
    );
}
