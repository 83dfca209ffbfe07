//! Tests when an entry node counts as cut off, and what its clients then see.

use base::MonoTime;

use super::*;
use crate::reach::{Heartbeats, Judge, Survey};

fn at(seconds: u64) -> MonoTime {
    MonoTime::default() + Duration::from_secs(seconds)
}

#[test]
fn only_a_lasting_failure_that_others_may_not_share_cuts_a_node_off() {
    let without_pd = |reached, is_any_ready| Survey::WithoutPd {
        reached,
        stores: 3,
        is_any_ready,
    };
    let with_pd = |reached, missed| Survey::WithPd { reached, missed };
    for (case, survey, seconds) in [
        ("it is isolated", without_pd(1, false), Some(3)),
        ("only it has lost PD", without_pd(3, true), Some(10)),
        ("it reaches only PD", with_pd(1, 2), Some(3)),
        ("PD has no leader", without_pd(2, false), None),
        ("another node is cut off", with_pd(2, 1), None),
        ("two stores have lost each other", with_pd(1, 1), None),
    ] {
        let mut judge = Judge::default();
        assert_eq!((0..60).find(|now| judge.is_cut_off(at(*now), &survey)), seconds, "{case}");
        assert!(
            !judge.is_cut_off(at(60), &Survey::Fine) && !judge.is_cut_off(at(61), &survey),
            "{case}"
        );
    }
}

#[test]
fn a_store_is_alive_while_the_same_leader_reports_new_heartbeats() {
    let mut heartbeats = Heartbeats::default();
    for (now, leader, heartbeat, alive) in [
        (0, "a", 5, 0),
        (1, "a", 6, 1),
        (20, "a", 6, 1),
        (21, "a", 6, 0),
        (22, "b", 7, 0),
    ] {
        assert_eq!(
            heartbeats.count_alive(at(now), leader, &[(REMOTE, heartbeat), (DEAD, 1)]),
            alive,
            "at {now}"
        );
    }
}

#[tokio::test]
async fn a_node_that_is_cut_off_ends_its_streams_and_names_no_leader() {
    let rig = Rig::start().await;
    let mut commands = rig.commands().await;
    // This ends the task that would withdraw the verdict.
    rig.entry.shared.stop.cancel();
    rig.entry.shared.is_cut_off.send_replace(true);
    let ended = tokio::time::timeout(Duration::from_secs(60), commands.responses.message()).await;
    assert!(!matches!(ended.unwrap(), Ok(Some(_))));

    // A listener that closes nothing, so that the test cannot lose a race with it.
    let port = serve(rig.entry.served().routes.into());
    let mut pd = PdClient::connect(format!("http://{}", port.address)).await.unwrap();
    let group = pd.get_members(GetMembersRequest::default()).await.unwrap().into_inner();
    assert_eq!((group.leader, group.members.len()), (None, 1));
    let rejected = pd.get_all_stores(GetAllStoresRequest::default()).await.unwrap_err();
    assert_eq!(rejected.message(), format!("not leader: {CUT_OFF}"));
}
