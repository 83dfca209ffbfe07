//! The roles that the records of each release give, and what follows from them.

use proto::ferrite_backup::StandbyLink;
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::grant::Scope;
use proto::ferrite_tenant::{Grant, GrantList, Policy, SetQuota, SetState};

use super::*;
use crate::jobs::Fence;

const SHOP: u32 = 1024;

fn linked(is_whole_cluster: bool, skips_grants: bool) -> StandbyCheckpoint {
    let endpoints = vec!["east:2379".to_owned()];
    StandbyCheckpoint {
        link: Some(StandbyLink {
            endpoints,
            is_whole_cluster,
            skips_grants,
            is_tikv: false,
        }),
        ..StandbyCheckpoint::default()
    }
}

/// Returns the records of the transactional and the raw keys.
fn standby(keyspace_id: Option<u32>, state: &StandbyCheckpoint) -> [Job; 2] {
    [(Family::Txn, b'x'), (Family::RawDefault, b'r')].map(|(family, mode)| {
        let bound = |id: u32| codec::encode_bytes(&(u32::from(mode) << 24 | id).to_be_bytes()).into();
        let [start, end] = keyspace_id.map(|id| [id, id + 1].map(bound)).unwrap_or_default();
        let (work, family) = (Work::Standby(Some(state.clone().into())), family.into());
        Job::new(work, "cluster 7".to_owned(), vec![Span { family, start, end }])
    })
}

fn fenced(keyspace_id: Option<u32>, state: &StandbyCheckpoint, snapshot_ts: u64) -> [Job; 2] {
    let phase = match Ts(snapshot_ts) {
        Ts(0) => FencePhase::Closing,
        ts if state.is_switching => FencePhase::Closed(ts),
        ts => FencePhase::HandedOver(ts),
    };
    let (standby_id, link) = (state.id.clone(), state.link.clone());
    let work = Work::Fence(Fence { standby_id, link, phase });
    standby(keyspace_id, state).map(|job| Job {
        work: work.clone(),
        ..job
    })
}

fn roles(unfinished: &[Job]) -> Roles {
    Roles::of(&Jobs {
        unfinished: unfinished.to_vec(),
        ..Jobs::default()
    })
}

fn grants(name: &str, keyspace_id: Option<u32>) -> Vec<Grant> {
    vec![Grant {
        name: name.to_owned(),
        scope: keyspace_id.map(Scope::Keyspace),
        ..Grant::default()
    }]
}

#[test]
fn each_state_has_one_reason_that_names_the_other_cluster_and_opens_no_keys() {
    use ReasonKind::{ClusterFenced, KeysFenced, SwitchoverUnfinished};
    use Role::{Fenced, Primary, Standby};
    let (old, new) = (StandbyCheckpoint::default(), linked(true, false));
    let switching = StandbyCheckpoint {
        is_switching: true,
        ..new.clone()
    };
    let doing = |work: Work| {
        standby(None, &new).map(|job| Job {
            work: work.clone(),
            ..job
        })
    };
    let switchover = Work::Switchover { standby_ids: Vec::new() };
    for (jobs, expected, kind) in [
        (standby(None, &old), [Standby, Standby], ReasonKind::Standby),
        (standby(Some(SHOP), &old), [Primary, Standby], ReasonKind::Standby),
        (standby(Some(SHOP + 1), &old), [Primary, Primary], ReasonKind::Standby),
        (
            doing(Work::Promotion(Some(new.clone().into()))),
            [Standby, Standby],
            ReasonKind::Standby,
        ),
        (doing(switchover), [Primary, Primary], SwitchoverUnfinished),
        (fenced(None, &old, 0), [Fenced, Fenced], SwitchoverUnfinished),
        (fenced(None, &old, 9), [Fenced, Fenced], ClusterFenced),
        (fenced(None, &switching, 9), [Fenced, Fenced], SwitchoverUnfinished),
        (fenced(None, &new, 9), [Fenced, Fenced], ClusterFenced),
        (fenced(Some(SHOP), &old, 9), [Primary, Fenced], KeysFenced),
    ] {
        let roles = roles(&jobs);
        assert_eq!([roles.of_cluster(), roles.of_keyspace(SHOP)], expected, "{jobs:?}");
        assert_eq!(
            [None, Some(SHOP)].map(|id| roles.suspends_log(id)),
            expected.map(|role| role == Standby)
        );
        let [reason] = <[Reason; 1]>::try_from(roles.reasons()).unwrap();
        assert!(reason.kind == kind && reason.message.contains("cluster 7"), "{reason:?}");
        assert!(
            !reason.action.contains("promote") && !reason.action.contains("remove"),
            "{reason:?}"
        );
    }
}

#[test]
fn a_follower_takes_fenced_keys_over_only_once_it_has_begun() {
    let state = linked(true, false);
    let mut jobs = Jobs {
        running: standby(None, &state).map(|job| Job { started_ms: 1, ..job }).into(),
        unfinished: fenced(None, &state, 9).into(),
        starting: vec![String::new()],
        ..Jobs::default()
    };
    assert_eq!(Roles::of(&jobs).of_cluster(), Role::Fenced);
    jobs.starting.clear();
    let [reason] = <[Reason; 1]>::try_from(Roles::of(&jobs).reasons()).unwrap();
    assert_eq!(reason.message, "This cluster is a standby of cluster 7 at east:2379");
}

#[test]
fn the_target_of_an_unfinished_switchover_sends_no_writes_to_its_source() {
    let standby_ids = vec![String::new()];
    let switchover = Job::new(Work::Switchover { standby_ids }, String::new(), Vec::new());
    let [txn, raw] = standby(None, &linked(true, false));
    let roles = roles(&[txn, raw, switchover]);
    assert!(roles.find(None).unwrap().is_switching);
    assert!(roles.reasons().iter().all(|reason| !reason.action.contains("Send writes")));
}

#[test]
fn many_standbys_do_not_hide_a_switchover() {
    let state = linked(false, false);
    let jobs = (0..100)
        .flat_map(|id| standby(Some(id), &state))
        .chain(fenced(Some(SHOP), &state, 0));
    let reasons = roles(&Vec::from_iter(jobs)).reasons();
    assert_eq!((reasons.len(), reasons[0].kind), (11, ReasonKind::SwitchoverUnfinished));
}

#[test]
fn only_the_changes_that_belong_in_the_primary_are_rejected() {
    let policy = Policy {
        grants: grants("shop", Some(SHOP)),
        ..Policy::default()
    };
    let changes = [
        (
            "revoke",
            Kind::Revoke(GrantList {
                grants: grants("shop", None),
            }),
        ),
        (
            "grant",
            Kind::Grant(GrantList {
                grants: grants("reports", Some(SHOP)),
            }),
        ),
        (
            "other",
            Kind::Grant(GrantList {
                grants: grants("shop", Some(1)),
            }),
        ),
        (
            "quota",
            Kind::SetQuota(SetQuota {
                keyspace: SHOP,
                ..SetQuota::default()
            }),
        ),
        (
            "state",
            Kind::SetState(SetState {
                keyspace: SHOP,
                state: 1,
            }),
        ),
        ("certificate", Kind::RevokeCertificates(Default::default())),
    ];
    let carrying = StandbyCheckpoint {
        carried: Some(policy.clone()),
        ..linked(false, false)
    };
    let (old, all) = (StandbyCheckpoint::default(), "revoke grant other quota state create");
    for (jobs, expected) in [
        (standby(None, &linked(true, false)), all),
        (standby(None, &linked(true, true)), "state create"),
        (standby(None, &old), all),
        (standby(Some(SHOP), &old), ""),
        (standby(Some(SHOP), &carrying), "revoke"),
        (fenced(None, &old, 9), all),
        (fenced(Some(SHOP), &old, 9), "revoke grant quota"),
    ] {
        let roles = roles(&jobs);
        let checked = changes
            .iter()
            .map(|(name, change)| (*name, roles.check_change(change, 1, &policy)));
        let checked = checked.chain([("create", roles.check_new_keyspace())]);
        let rejected = Vec::from_iter(checked.filter_map(|(name, outcome)| outcome.is_err().then_some(name)));
        assert_eq!(rejected.join(" "), expected, "{jobs:?}");
    }
    let within_cluster_7 = roles(&standby(Some(SHOP), &carrying));
    assert_eq!(within_cluster_7.check_change(&changes[0].1, 7, &policy), Ok(()));
}
