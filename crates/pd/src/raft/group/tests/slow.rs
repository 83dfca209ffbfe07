//! Tests of members whose disks are slow or hung.

use super::*;

impl Cluster {
    fn led_by_first() -> Cluster {
        let mut cluster = Cluster::found(&[1, 2, 3]);
        let leader = cluster.must_lead();
        cluster.send(leader, Request::TransferLeader(MemberId(1)));
        assert_eq!(cluster.must_lead(), 1);
        cluster
    }

    fn set_hung(&mut self, id: u64, is_hung: bool) {
        self.members.get_mut(&id).expect("it runs").is_hung = is_hung;
        self.step(id, Vec::new());
        self.settle();
    }

    /// Makes the leader write, and lets `ticks` pass.
    fn write_and_wait(&mut self, leader: u64, ticks: u32) {
        self.send(leader, Request::AllocIds { count: 1000 });
        (0..ticks).for_each(|_| self.tick());
    }

    fn leader_named_by(&self, id: u64) -> Option<u64> {
        self.members[&id].machine.status().leader.map(|leader| leader.0)
    }
}

#[test]
fn a_leader_keeps_its_term_and_its_lease_while_all_disks_are_slow() {
    let mut cluster = Cluster::led_by_first();
    let term = cluster.members[&1].group.term();
    (1..=3).for_each(|id| cluster.set_hung(id, true));
    cluster.write_and_wait(1, 40);
    // The followers finish first.
    for id in [3, 2, 1] {
        cluster.set_hung(id, false);
        cluster.tick();
        assert_eq!(cluster.ask(1, Request::IsBootstrapped), Some(Ok(Reply::Bootstrapped(false))));
    }
    assert_eq!(cluster.members[&1].group.term(), term);
}

#[test]
fn a_leader_with_a_hung_disk_yields_within_an_election_timeout_and_later_returns() {
    let mut cluster = Cluster::led_by_first();
    cluster.set_hung(1, true);
    cluster.write_and_wait(1, ELECTION_TICKS);
    assert_eq!((cluster.leader(), cluster.leader_named_by(1)), (Some(2), Some(2)));

    let queued = [0, 1].map(|_| {
        (0..100).for_each(|_| cluster.write_and_wait(2, 2));
        cluster.members[&1].unsynced.len()
    });
    assert_eq!((queued[0], cluster.leader_named_by(1)), (queued[1], None));

    cluster.set_hung(1, false);
    cluster.write_and_wait(2, ELECTION_TICKS);
    assert_eq!(cluster.leader_named_by(1), Some(2));
    assert_eq!(cluster.members[&1].machine.state(), cluster.members[&2].machine.state());
}

#[test]
fn a_member_with_a_hung_disk_does_not_permit_the_removal_of_another() {
    let mut cluster = Cluster::led_by_first();
    cluster.set_hung(3, true);
    cluster.write_and_wait(1, 60);
    let outcome = cluster.ask(1, Request::RemoveMember(MemberId(2)));
    assert!(matches!(outcome, Some(Err(Error::MembershipRejected { .. }))), "{outcome:?}");
}
