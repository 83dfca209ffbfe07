//! A few seconds of the model: fixed seeds, coarse sweeps, a sample of the pairs, and a sequence for each injected bug.

use crate::{Guarantee, Model, Pair, Run};

/// Each bug with a sequence that passes without it, and a part of the failure that it causes.
const BUGS: &[(&str, &str, &str)] = &[
    ("owner-is-not-checked", "follow,clone,follow:on=2,follow", "two histories"),
    ("moved-cluster-keeps-schedules", "schedule,move", "still runs"),
    (
        "takeover-keeps-foreign-history",
        "follow,clone,follow,claim:on=2,restore-latest:on=1",
        "wrong data",
    ),
    (
        "latest-ignores-backups",
        "follow,stop-follower,backup",
        "`latest` has restored",
    ),
    (
        "resumed-backup-serves-later-request",
        "schedule:pick=1:abandon@295,wait:pick=3,schedule:pick=1",
        "is older than",
    ),
    (
        "latest-trusts-copy",
        "backup,clone,backup:on=2,restore-latest",
        "of the cluster's copy",
    ),
    ("catalog-skips-schedules", "schedule", "is not listed"),
    ("stray-backup-hides-directory", "schedule,stray", "is not listed"),
    ("role-ignores-switchover", "switch-over", "its status is healthy"),
    ("role-allows-admin-changes", "tenant,standby,tenant:on=1,wait", "was undone"),
    ("role-advises-promote", "standby,advice", "two primaries"),
    ("swap-is-not-noticed", "standby:pick=6", "with its own standby"),
    (
        "standby-forgets-revocations",
        "revoke-certificate,fail-over",
        "the standby lacks",
    ),
    (
        "restore-forgets-revocations",
        "revoke-certificate,schedule",
        "the restore lacks",
    ),
];

/// The sequences with which the model has found a bug, and their seeds.
const FINDS: &[(u64, &str)] = &[
    (0, "clone,backup:on=2,follow,wait:pick=4"),
    (0, "backup,clone,backup:on=2,claim"),
    (
        501_000,
        "follow,backup,restore-latest:keys=a:abandon@513,archive-backup:pick=7",
    ),
    (215_303, "add-keyspace,undelete:pick=2:keys=a:abandon@24,add-keyspace:pick=7"),
    (0, "follow,stray,kill-follower,follow"),
    (
        106_561,
        "schedule,backup:pick=4:pause@97,gc:pick=4,prune:pick=2,schedule:pick=4:abandon@263",
    ),
    (
        106_933,
        "schedule:pause@224,backup,prune:on=1:pick=2:keys=a:pause@35,prune:on=1:pick=2:keys=a,\
         follow:on=2:dir=1:pick=5:keys=b,\
         restore-latest:on=2:pick=2:keys=a,restore-latest:pick=6:keys=b:kill@349",
    ),
    (
        200_843,
        "follow:pick=3:keys=b:stall@231,clone:on=1:pick=3,fail-over:on=2:pick=1:keys=a,gc:pick=3",
    ),
    (
        206_181,
        "standby:abandon@222,fail-over:keys=b:lose@72,switch-over:on=2:pick=2:keys=b,\
         fail-over:dir=1:pick=3:keys=b:abandon@51,backup:pick=7:keys=a:pause@103,backup:pick=7:keys=a,\
         prune:pick=2:keys=a:kill@36",
    ),
    (300_964, "schedule:pick=5,restore-latest:abandon@332,follow"),
    (703_688, "follow,schedule:pick=7,restore-latest:abandon@356,follow"),
    (
        708_160,
        "schedule,kill-agent:pick=5,wait:pick=4,restore-latest,restore-latest:on=1:keys=b:lose@39",
    ),
    (1_149_157_706, "standby:keys=a,upgrade,backup:on=1:stall@33"),
    (0, "flashback:abandon@90,schedule:pick=1"),
    (0, "switch-over:abandon@179,give-up"),
    (1, "switch-over:abandon@452,fail-over"),
    (220, "switch-over:pick=3:abandon@228,give-up"),
    (388, "switch-over:pick=5:abandon@400,fail-over:pick=5"),
    (0, "switch-over,wait:pick=2,follow"),
    (266_273, "standby,switch-over:on=1:pause@116,switch-over:on=1"),
    (304_465, "backup,restore:pick=2:keys=b:abandon@246,restore"),
    (
        722_836,
        "follow,standby,restore-latest:pick=3:keys=a:abandon@484,restart:on=1:pick=2",
    ),
    (540_652, "follow,backup,restore-latest:pick=3:abandon@338,lose-file:keys=b"),
    (2_002_395, "schedule:pick=1,stray:on=3:pick=6:keys=b,lose-file:on=1:pick=2"),
    (876_614, "follow,backup,increment,restore-ts:pick=1:keys=b:abandon@454,prune"),
    (4_002_705, "schedule:pick=3,restore-trial:on=1:pick=6"),
];

/// Each guarantee with the sequences that violate it in release 0.6.0, and their seeds. That release reaches the moment of an
/// interruption with fewer messages.
const VIOLATIONS: &[(Guarantee, u64, &str)] = &[
    (Guarantee::ClosedJobs, 0, "backup,restore:abandon@290"),
    (Guarantee::ClosedRoles, 0, "switch-over"),
    (
        Guarantee::StandbyReads,
        2,
        "standby,stop-standby:pick=1,write,standby:abandon@176",
    ),
    (
        Guarantee::WholeStandbys,
        1,
        "standby,backup:keys=a,restore:keys=a:abandon@230,wait:pick=2,backup:on=1:dir=1",
    ),
    (Guarantee::SourceTime, 0, "follow,switch-over,wait:pick=3"),
    (Guarantee::Settled, 0, "backup,die,restore:keys=a"),
    (
        Guarantee::Timeline,
        1,
        "add-keyspace,standby,die:pick=6,remove-keyspace,fail-over:pick=1",
    ),
    (
        Guarantee::Timeline,
        1,
        "standby,die:pick=6,tenant:pick=4,wait:pick=1,fail-over:pick=1",
    ),
    (Guarantee::Leases, 0, "lock,wait,lock,flashback:pick=3"),
    (Guarantee::Leases, 0, "lock,backup,lock,restore"),
    (Guarantee::RawSnapshot, 0, "backup:pause@136,write"),
    (Guarantee::RawSnapshot, 0, "backup:pause@216,write"),
    (Guarantee::EtcdKeys, 0, "backup"),
    (Guarantee::AllKeyspaces, 1, "add-keyspace,backup:pause@100,remove-keyspace"),
    (Guarantee::AllKeyspaces, 1, "add-keyspace,backup:pause@180,remove-keyspace"),
    (Guarantee::LatestBackup, 0, "follow,stop-follower,backup,corrupt-file:pick=1"),
    (Guarantee::LogReach, 0, "follow,write,wait,kill-follower,lose-file:pick=2"),
    (Guarantee::LogReach, 8, "follow,wait:pick=7,copy-files:pick=7"),
    (Guarantee::Catalog, 0, "backup,lose-file"),
    (Guarantee::Catalog, 0, "follow,stop-follower,lose-backups"),
    (Guarantee::Prune, 0, "backup,backup,corrupt-file,prune"),
    (Guarantee::Refusal, 43, "delete-range,backup,restore-trial"),
    (Guarantee::TenantRestore, 1, "follow,restore-trial:pick=6"),
];

fn must_pass(run: &Run) {
    assert!(run.failure.is_none(), "{run}");
}

#[test]
fn random_sequences_pass() {
    (0..7).for_each(|seed| must_pass(&Model::default().draw(seed)));
}

#[test]
fn a_sample_of_the_pairs_passes() {
    let runs = Pair::all(0).step_by(701).flat_map(|pair| Model::default().pair(pair, 40));
    let interrupted: u64 = runs.inspect(must_pass).map(|run| run.counts.sum("interrupted")).sum();
    assert!(interrupted > 2, "only {interrupted} commands were interrupted");
}

#[test]
fn earlier_finds_stay_fixed() {
    for (seed, steps) in FINDS {
        must_pass(&Model::default().replay(*seed, steps.parse().unwrap()));
    }
}

#[test]
fn every_guarantee_holds_where_it_was_violated() {
    assert!(Guarantee::all().all(|guarantee| VIOLATIONS.iter().any(|row| row.0 == guarantee)));
    for (_, seed, steps) in VIOLATIONS {
        must_pass(&Model::default().replay(*seed, steps.parse().unwrap()));
    }
}

#[test]
fn a_seed_determines_its_run() {
    for seed in 8..10 {
        assert_eq!(Model::default().draw(seed).lines, Model::default().draw(seed).lines);
    }
}

#[test]
fn a_killed_command_is_finished_by_its_repetition() {
    for (seed, steps) in (0..).zip(["backup:kill@0", "backup,restore:kill@0", "wait,flashback:pick=3:kill@0"]) {
        let runs = Model::default()
            .sweep(seed, steps.parse().unwrap(), 29)
            .inspect(must_pass)
            .count();
        assert!(runs > 2, "{steps} was interrupted only {runs} times");
    }
}

#[test]
#[ignore = "slow: checks the simulator itself"]
fn every_injected_bug_is_found() {
    for (bug, steps, symptom) in BUGS {
        let [sound, broken] = [None, Some(*bug)].map(|injected| {
            base::injected_bugs::inject(injected);
            Model::default().replay(1, steps.parse().unwrap())
        });
        must_pass(&sound);
        assert!(
            broken.failure.as_ref().is_some_and(|text| text.contains(symptom)),
            "{bug}: {broken}"
        );
    }
}

/// The seeds have three agents, and decide which of their processes is frozen. About one in five finds the bug.
#[test]
fn a_divided_standby_that_ignores_its_slowest_part_is_found() {
    let run = |seed| Model::default().replay(seed, "fail-over:pick=3".parse().unwrap());
    base::injected_bugs::inject(Some("standby-ignores-slow-part"));
    let is_found = |seed: &u64| {
        run(*seed)
            .failure
            .is_some_and(|text| text.contains("promoted with wrong data"))
    };
    let seed = (4..300).step_by(5).find(is_found).expect("a seed freezes a helper");
    base::injected_bugs::inject(None);
    must_pass(&run(seed));
}
