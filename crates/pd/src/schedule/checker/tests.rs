use super::*;
use crate::schedule::balance::{balance_leader, balance_region};
use crate::schedule::fleet::Fleet;
use crate::schedule::testkit::{fleet, region, rules, short};

/// Returns the next plan of the checker or, if it has none, of the balancers.
fn next_plan(of: &str, peers: &str, on: &str) -> String {
    next_plan_while_moving(None, of, peers, on)
}

fn next_plan_while_moving(from: Option<StoreId>, of: &str, peers: &str, on: &str) -> String {
    next_plan_on(&fleet(on), from, of, peers)
}

fn next_plan_on(fleet: &Fleet, from: Option<StoreId>, of: &str, peers: &str) -> String {
    let (info, rules) = (region(peers), rules(of));
    let fit = Fit::new(&info, fleet, rules.at(b""), from);
    let plan = match check(&fit) {
        Verdict::Do(plan, _) => Some(plan),
        Verdict::Fine if fit.all_caught_up() => balance_leader(&fit).or_else(|| balance_region(&fit)),
        Verdict::Fine | Verdict::Wait => None,
    };
    plan.map_or("-".to_owned(), |plan| short(&plan))
}

#[test]
fn nothing_moves_across_a_broken_link() {
    let check = |peers, on, broken: &[(u64, u64)], expected: [&str; 2]| {
        let plans = [&[], broken].map(|broken| next_plan_on(&fleet(on).with_broken(broken), None, "", peers));
        assert_eq!(plans, expected, "{peers} on {on} without {broken:?}");
    };
    check("1 2 3", "1:5/5 2:5/5 3:5/0", &[(1, 3), (2, 3)], ["lead 3", "-"]);
    check("1 2 3", "1:5/5 2:5/1 3:5/0", &[(1, 3), (2, 3)], ["lead 3", "lead 2"]);
    // Only a transfer that is required may cut off a follower.
    check("1 2 3", "1:5/5 2:5/1 3:5/0", &[(3, 2)], ["lead 3", "-"]);
    check("1 2 3", "1:5/1 2:5/1 3:5/1g", &[(3, 2)], ["lead 3", "-"]);
    check("1 2 3", "1:5/5e 2:5/1 3:5/0", &[(3, 2)], ["lead 3", "lead 3"]);
    check("1 2 3", "1:5/5l 2:5/1 3:5/0", &[(3, 1)], ["lead 3", "lead 2"]);
    check("1 2 3", "1:9/2 2:9/2 3:9/2 4:0/0", &[(2, 4)], ["add 4", "-"]);
    check("1 2", "1:5/2 2:5/2 3:5/2 4:0/0", &[(2, 4)], ["add 4", "add 3"]);
    check("1 2", "1:5/2 2:5/2 4:0/0", &[(2, 4)], ["add 4", "add 4"]);
    check("1 2", "1:5/2 2:5/2 4:0/0", &[(4, 1)], ["add 4", "-"]);
    check("1 2 +?4", "1:5/2 2:5/2 4:0/0", &[(1, 4)], ["-", "-"]);
}

#[test]
fn a_leader_whose_followers_are_cut_off_from_each_other_hands_over_to_the_new_peer() {
    let on = fleet("1:5/1 2:5/1 3:5/1 4:5/2").with_broken(&[(2, 3)]);
    let next = |peers| next_plan_on(&on, Some(StoreId(1)), "", peers);
    assert_eq!([next("1 2 3 +4"), next("1 2 3 4")], ["promote 4", "lead 4"]);
}

#[test]
fn a_new_leader_needs_links_to_a_majority_that_is_up() {
    let allows = |on, broken| {
        fleet(on)
            .with_broken(broken)
            .links_allow_leader(&region("1 2 3 4 5"), StoreId(2))
    };
    assert!(allows("1:1/1 2:1/0 3:1/0 4:1/0 5:1/0", &[(2, 3), (4, 2)]));
    assert!(!allows("1:1/1 2:1/0 3:1/0 4:1/0 5:1/0s", &[(2, 3), (4, 2)]));
    assert!(!allows("1:1/1 2:1/0 3:1/0 4:1/0 5:1/0", &[(2, 3), (4, 2), (2, 5)]));
}

#[test]
fn a_slow_store_is_avoided_unless_most_are_slow() {
    for (name, peers, on, expected) in [
        ("it loses its leaders", "1 2 3", "1:5/1w 2:5/2 3:5/3", "lead 2"),
        ("it gets none", "1 2 3", "1:5/5 2:5/0w 3:5/5", "-"),
        ("balancing gives it no peers", "1 2 3", "1:9/2 2:9/2 3:9/2 4:0/0w", "-"),
        ("a repair prefers another store", "1 2", "1:5/2 2:5/2 3:5/2 4:0/0w", "add 3"),
        ("but uses it as a last resort", "1 2", "1:5/2 2:5/2 3:0/0w", "add 3"),
        ("all are slow", "1 2 3", "1:5/2w 2:5/2w 3:5/2w", "-"),
        ("most are slow", "1 2 3", "1:5/2w 2:5/2w 3:5/2", "-"),
        ("a slow cluster still evicts", "1 2 3", "1:5/2e 2:5/1w 3:5/2w", "lead 2"),
    ] {
        assert_eq!(next_plan("", peers, on), expected, "{name}");
    }
}

#[test]
fn an_almost_full_store_gives_up_leaders_and_peers() {
    let on = "1:5/2 2:5/2 3:5/0x 4:5/2";
    for (name, peers, on, expected) in [
        ("leaders first", "3 1 2", "1:5/1 2:5/2 3:5/1x 4:5/2", "lead 1"),
        ("then peers", "1 2 3", on, "add 4"),
        ("even if they lag", "1 2 ?3", on, "add 4"),
        ("the new peer replaces it", "1 2 ?3 +4", on, "4 for 3"),
        ("it gets no peers", "1 2", "1:5/2 2:5/2 3:0/0x", "-"),
        ("all are almost full", "1 2 3", "1:5/5x 2:5/0x 3:5/0x 4:0/0x", "-"),
    ] {
        assert_eq!(next_plan("", peers, on), expected, "{name}");
    }
}

#[test]
fn without_rules_each_case_has_its_plan() {
    let even = "1:5/2 2:5/2 3:5/1 4:5/0";
    for (name, peers, on, expected) in [
        ("as it should be", "1 2 3", even, "-"),
        ("too few: the emptiest store", "1 2", "1:5/2 2:5/2 3:5/1 4:4/0", "add 4"),
        ("too few, no store is free", "1 2", "1:5/2 2:5/2 3:5/1s", "-"),
        ("a learner that lags is waited for", "1 2 +?3", even, "-"),
        ("one that has caught up votes", "1 2 +3", even, "promote 3"),
        (
            "a learner on a dead store is removed",
            "1 2 +3",
            "1:5/2 2:5/2 3:5/1d 4:5/0",
            "remove 3",
        ),
        (
            "with enough voters it replaces the peer on the fullest store",
            "1 2 3 +4",
            "1:5/2 2:5/2 3:7/1 4:5/0",
            "4 for 3",
        ),
        (
            "which transfers leadership first if it leads",
            "1 2 3 +4",
            "1:9/2 2:5/2 3:5/1 4:5/0",
            "lead 3",
        ),
        (
            "not while another is unreachable",
            "1 !2 3 +4",
            "1:5/2 2:5/2s 3:7/1 4:5/0",
            "-",
        ),
        (
            "unless that peer is being removed",
            "1 !2 3 +4",
            "1:5/2 2:5/2d 3:7/1 4:5/0",
            "4 for 2",
        ),
        (
            "a learner that would be surplus is removed",
            "1 2 3 +4",
            "1:5/2 2:5/2 3:5/1 4:9/0",
            "remove 4",
        ),
        ("an unreachable learner is waited for too", "1 2 +!3", even, "-"),
        ("but not forever", "1 2 +!!3", even, "remove 3"),
        ("nor if its store is full", "1 2 +?3", "1:5/2 2:5/2 3:5/1f 4:5/0", "remove 3"),
        ("a dead peer is replaced first", "1 2 !3", "1:5/2 2:5/2 3:5/1d 4:9/0", "add 4"),
        ("then it is removed", "1 2 !3 4", "1:5/2 2:5/2 3:5/1d 4:9/0", "remove 3"),
        ("not while the new one lags", "1 2 !3 ?4", "1:5/2 2:5/2 3:5/1d 4:9/0", "-"),
        (
            "a disconnected store is waited for",
            "1 2 !3",
            "1:5/2 2:5/2 3:5/1s 4:0/0",
            "-",
        ),
        (
            "one too many: the fullest store's",
            "1 2 3 4",
            "1:5/2 2:5/2 3:7/1 4:5/0",
            "remove 3",
        ),
        ("one too many, and it leads", "1 2 3 4", "1:9/2 2:5/2 3:7/1 4:5/0", "lead 4"),
        ("a store that leaves is left", "1 2 3", "1:5/2 2:5/2l 3:5/1 4:5/0", "add 4"),
        ("and its peer is removed", "1 2 3 4", "1:5/2 2:1/2l 3:5/1 4:5/0", "remove 2"),
        (
            "a leader on it transfers leadership",
            "2 1 3 4",
            "1:5/2 2:1/2l 3:5/1 4:5/3",
            "lead 3",
        ),
        ("leaders are evicted", "1 2 3", "1:5/2e 2:5/2 3:5/1 4:5/0", "lead 3"),
        (
            "and not to where they are evicted too",
            "1 2 3",
            "1:5/2e 2:5/2 3:5/1e 4:5/0",
            "lead 2",
        ),
        ("leaders are spread", "1 2 3", "1:5/5 2:5/2 3:5/4", "lead 2"),
        ("two are not worth it", "1 2 3", "1:5/3 2:5/2 3:5/1e", "-"),
        ("no leader to one that lags", "1 ?2 3", "1:5/5 2:5/0 3:5/5", "-"),
        ("regions are spread", "1 2 3", "1:9/1 2:8/1 3:8/1 4:1/0", "add 4"),
        ("but not beyond what arrives", "1 2 3", "1:9/1 2:8/1 3:8/1 4:1/0a", "-"),
        ("zones before fill", "1 2", "1:5/1@z1 2:5/1@z2 3:1/0@z1 4:9/0@z3", "add 4"),
        (
            "hosts of a zone",
            "1 2",
            "1:5/1@z1/h1 2:5/1@z2/h2 3:1/0@z1/h1 4:9/0@z1/h9",
            "add 4",
        ),
        (
            "one of two peers in a zone is removed",
            "1 2 3 4",
            "1:5/1@z1 2:9/1@z2 3:5/0@z3 4:5/0@z1",
            "remove 4",
        ),
        ("within a zone", "1 2 3", "1:9/1@z1 2:9/1@z2 3:9/1@z3 4:1/0@z3", "add 4"),
        (
            "balance keeps zones apart",
            "1 2 3",
            "1:9/1@z1 2:9/1@z2 3:2/1@z3 4:1/0@z3",
            "-",
        ),
        (
            "two peers in one zone are separated",
            "1 2 3",
            "1:5/1@z1 2:5/1@z2 3:5/1@z1 4:9/0@z3",
            "add 4",
        ),
        (
            "the right zone is waited for",
            "1 2",
            "1:5/1@z1 2:5/1@z2 3:1/0a@z3 4:1/0@z1",
            "-",
        ),
        (
            "the zone of a store that leaves is free",
            "1 2 3",
            "1:5/1l@z1 2:5/1@z2 3:5/1@z3 4:9/0@z1 5:0/0@z2",
            "add 4",
        ),
        ("a full disk takes nothing", "1 2", "1:5/2 2:5/2 3:0/0f 4:4/0", "add 4"),
        ("leaders are granted", "1 2 3", "1:5/2 2:5/2 3:5/1g 4:5/0", "lead 3"),
        ("and stay", "3 2 1", "1:5/0 2:5/0 3:5/9g 4:5/0", "-"),
    ] {
        assert_eq!(next_plan("", peers, on), expected, "{name}: {peers} on {on}");
    }
}

#[test]
fn placement_rules_select_stores_and_roles() {
    let zones = "1:5/1@z1 2:5/1@z2 3:5/1@z3 4:5/0@z1 5:5/0@z2";
    for (name, of, peers, on, expected) in [
        (
            "a peer where none may be is replaced",
            "3 voter zone=z1,z2",
            "1 2 3",
            zones,
            "add 4",
        ),
        ("and removed", "3 voter zone=z1,z2", "1 2 3 5", zones, "remove 3"),
        (
            "a leader there transfers leadership first",
            "3 voter zone=z1,z2",
            "3 2 1 5",
            zones,
            "lead 5",
        ),
        ("no store will do", "3 voter zone=z1", "1 2 4", zones, "-"),
        ("a zone that must not have it", "3 voter zone!=z1", "1 2 3", zones, "add 5"),
        (
            "one each",
            "1 voter zone=z1; 1 voter zone=z2; 1 voter zone=z3",
            "1 2 3",
            zones,
            "-",
        ),
        (
            "two in one",
            "1 voter zone=z1; 1 voter zone=z2; 1 voter zone=z3",
            "1 2 4",
            zones,
            "add 3",
        ),
        ("the leader's zone", "1 leader zone=z2; 2 follower", "1 2 3", zones, "lead 2"),
        ("has it", "1 leader zone=z2; 2 follower", "2 1 3", zones, "-"),
        ("no follower leads", "2 voter zone=z2; 1 follower", "1 2 5", zones, "lead 5"),
        (
            "the leader rule skips a store that evicts leaders",
            "1 leader zone=z1; 2 follower",
            "1 4 2",
            "1:5/1e@z1 2:5/1@z2 3:5/1@z3 4:5/0@z1",
            "lead 4",
        ),
        (
            "so does an unreachable one",
            "1 leader zone=z1; 2 follower",
            "2 !1 4",
            "1:5/1s@z1 2:5/1@z2 3:5/1@z3 4:6/0@z1",
            "lead 4",
        ),
        (
            "a learner rule adds a learner",
            "3 voter zone=z1,z2; 1 learner zone=z3",
            "1 2 4",
            zones,
            "add 3",
        ),
        (
            "it stays a learner",
            "3 voter zone=z1,z2; 1 learner zone=z3",
            "1 2 4 +3",
            zones,
            "-",
        ),
        (
            "the replacement of a voter is promoted",
            "3 voter; 1 learner zone=z3",
            "1 2 +4 +3",
            zones,
            "promote 4",
        ),
        (
            "an unreachable surplus replica is removed first",
            "1 voter zone=z3",
            "2 1 !4 3",
            zones,
            "remove 4",
        ),
        ("then the others", "1 voter zone=z3", "2 1 3", zones, "remove 1"),
        ("and the leader in the end", "1 voter zone=z3", "2 3", zones, "lead 3"),
        (
            "none while the one that stays lags",
            "1 voter zone=z3",
            "2 1 !4 ?3",
            zones,
            "-",
        ),
        (
            "a surplus learner is removed",
            "3 voter zone=z1,z2",
            "1 2 4 +3",
            zones,
            "remove 3",
        ),
        ("fewer voters", "1 voter", "1 2 3", "1:5/2 2:5/2 3:9/1", "remove 2"),
        (
            "labels of disks",
            "3 voter disk=ssd",
            "1 2 3",
            "1:5/2#ssd 2:5/2#hdd 3:5/1#ssd 4:9/0#ssd 5:0/0",
            "add 4",
        ),
        (
            "balance within the rule",
            "3 voter disk",
            "1 2 3",
            "1:9/1#ssd 2:9/1#ssd 3:9/1#ssd 4:5/0#ssd 5:0/0",
            "add 4",
        ),
        (
            "a store without the label",
            "3 voter !disk",
            "1 2 3",
            "1:5/2 2:5/2 3:5/1#ssd 4:0/0#ssd 5:9/0",
            "add 5",
        ),
        (
            "a voter makes way for the learner",
            "2 voter; 1 learner zone=z3",
            "1 2 3",
            "1:5/2@z1 2:5/2@z2 3:9/1@z3",
            "remove 3",
        ),
    ] {
        assert_eq!(next_plan(of, peers, on), expected, "{name}: {peers} on {on} under {of}");
    }
}

/// A replica moves from store 1 to store 4. The next step depends only on the region's current state.
#[test]
fn a_move_continues_from_the_current_state() {
    let (even, leads) = ("1:5/2@z1 2:5/2@z2 3:5/1@z3 4:5/0@z1", "1 leader zone=z1; 2 follower");
    for (name, of, peers, on, expected) in [
        ("the new one votes instead of the old one", "", "2 1 3 +4", even, "4 for 1"),
        ("the old voter is then removed", "", "2 +1 3 4", even, "remove 1"),
        ("not while one lags that stays", "", "2 +1 ?3 4", even, "-"),
        (
            "the learner replaces a dead voter",
            "",
            "2 +1 !3 4",
            "1:5/2 2:5/2 3:5/1d 4:5/0",
            "1 for 3",
        ),
        (
            "the only other one that may lead votes first",
            leads,
            "1 2 3 +4",
            even,
            "promote 4",
        ),
        ("and leads", leads, "1 2 3 4", even, "lead 4"),
        ("before the old peer is removed", leads, "4 2 3 1", even, "remove 1"),
    ] {
        assert_eq!(
            next_plan_while_moving(Some(StoreId(1)), of, peers, on),
            expected,
            "{name}: {peers}"
        );
    }
}

#[test]
fn a_region_in_a_joint_state_is_left_to_raft() {
    let (mut info, fleet, rules) = (region("2 1 3 4"), fleet("1:5/2 2:5/2 3:5/1 4:5/0"), rules(""));
    info.region.peers[1].set_role(PeerRole::DemotingVoter);
    info.region.peers[3].set_role(PeerRole::IncomingVoter);
    assert_eq!(check(&Fit::new(&info, &fleet, rules.at(b""), None)), Verdict::Wait);
}

#[test]
fn a_draining_leader_stays_until_the_learner_has_its_snapshot() {
    let plans = |on| ["1 2 3 +?4", "1 2 3 +!4", "1 2 3 +4"].map(|peers| next_plan("", peers, on));
    assert_eq!(plans("1:5/2l 2:5/1 3:5/2 4:0/0"), ["-", "lead 2", "lead 2"]);
    assert_eq!(plans("1:5/2w 2:5/1 3:5/2 4:0/0")[0], "lead 2", "a slow disk cannot wait");
}
