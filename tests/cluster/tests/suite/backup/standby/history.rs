//! Breaks in the history of the source and of the standby, and changes that the source's feed omits.

use pd::jobs::{Job, Work};
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::pd_server::{Pd, PdServer};
use proto::pdpb::{GetMembersRequest, GetMembersResponse, PutStoreRequest};
use recovery::breaks::{Cause, Holder};
use rustix::process::{Pid, Signal};
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::super::restore_checks::close_as;
use super::*;

/// An endpoint that names the members of a cluster as TiKV's PD would. Clients then take that cluster for TiKV.
struct AsTikv(client::Pd);

#[tonic::async_trait]
impl Pd for AsTikv {
    async fn get_members(&self, _: Request<GetMembersRequest>) -> Result<Response<GetMembersResponse>, Status> {
        let members = self.0.members().await;
        let mut response = members.map_err(|error| Status::unavailable(error.to_string()))?;
        for member in response.members.iter_mut().chain(&mut response.leader) {
            member.ferrite_tso_frames = false;
        }
        Ok(Response::new(response))
    }
}

/// Waits until the followers have stored that they have read the feed up to now, or are waiting. Returns their jobs.
async fn must_read_feed(standby: &Clients, primary: &Clients) -> Vec<Job> {
    let (now, connections) = (primary.txn.timestamp().await.unwrap(), Connections::new(standby.txn.pd()));
    let running = async || lease::list(&connections).await.unwrap().running;
    let has_read = |job: &Job| {
        let state = job.work.standby().unwrap();
        Ts(state.applied_ts) >= now || (job.activity.name == "wait" && job.retrying.contains("is unfinished"))
    };
    wait_until("the feed", async || running().await.iter().all(has_read)).await;
    running().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn nothing_copies_an_unfinished_restore_whether_or_not_it_records_a_break() {
    let (source, target) = (Cluster::one(&[]), Cluster::one(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    let (connections, spans) = (Connections::new(primary.txn.pd()), all_keys());
    primary.put_both("a", "old").await;
    let _followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;

    for (has_break, old, new) in [(true, "old", "first"), (false, "first", "second")] {
        let restore = Lease::hold(
            &connections,
            Job::new(Work::restore(Ts(1)), String::new(), spans.to_vec()),
            async |lease| {
                lease.begin().await?;
                let (began, restorer) = if has_break {
                    close_as(Holder::Restore, &source, &spans).await
                } else {
                    (primary.now().await, Clients::of(&source).await)
                };
                restorer.raw.delete_range("a".."b").await?;
                restorer.commit(&[("a", None)]).await;
                let deleted = primary.txn.timestamp().await?;
                export_must_fail(&source, &["--txn"], "is unfinished");
                export_must_fail(&source, &["--raw"], "is unfinished");
                // The second wait outlasts the confirmation of a point.
                must_read_feed(&standby, &primary).await;
                let jobs = must_read_feed(&standby, &primary).await;
                assert!(jobs.iter().all(|job| job.work.recoverable_ts() < deleted), "{jobs:?}");
                assert_eq!(as_follower(&target).await.raw_pairs().await, pairs(&[("a", old)]));
                restorer.put_both("a", new).await;
                breaks::reopen(&connections, &spans, Holder::Restore, began).await
            },
        );
        restore.await.unwrap();
        must_both_catch_up(&standby, &primary).await;
        as_follower(&target).await.must_both_be(&[("a", new)]).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn an_unsafe_recovery_of_either_cluster_is_repaired_by_copying() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.put_both("a", "1").await;
    let followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;
    // No feed of the source reports this difference.
    let diverge_and_recover = async |recovered: &Clients| {
        as_follower(&target).await.put_both("a", "lost").await;
        let (connections, now) = (Connections::new(recovered.txn.pd()), recovered.txn.timestamp().await.unwrap());
        breaks::record(&connections, &all_keys(), Cause::UnsafeRecovery, now)
            .await
            .unwrap();
    };
    diverge_and_recover(&primary).await;
    must_both_catch_up(&standby, &primary).await;
    as_follower(&target).await.must_both_be(&[("a", "1")]).await;
    for follower in followers {
        must_stop(follower);
    }

    diverge_and_recover(&standby).await;
    must_fail(&target, &["standby", "promote", "--force", "--yes"], 2, "an unsafe recovery");
    export_must_fail(&target, &["--txn"], "an unsafe recovery");
    export_must_fail(&target, &["--raw"], "an unsafe recovery");
    let followers = follow_both(&target, &source);
    must_both_catch_up(&standby, &primary).await;
    for follower in followers {
        must_stop(follower);
    }
    must_succeed(&target, &["standby", "promote", "--force", "--yes"]);
    standby.must_both_be(&[("a", "1")]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "slow: a backup scenario on real clusters"]
async fn a_follower_of_tikv_compares_the_data_when_it_stops() {
    let (source, target) = (Cluster::one_short(&[]), Cluster::one_short(&[]));
    let (primary, standby) = (Clients::of(&source).await, Clients::of(&target).await);
    primary.commit(&[("a", Some("1"))]).await;
    // Clients take a store without this label for TiKV.
    let (connections, mut store) = (
        Connections::new(primary.txn.pd()),
        primary.txn.pd().stores(true).await.unwrap().remove(0),
    );
    store.labels.retain(|label| label.key != proto::API_LABEL);
    let request = PutStoreRequest {
        header: connections.header(),
        store: Some(store),
    };
    let put = async |channel| PdClient::new(channel).put_store(request.clone()).await;
    assert_eq!(connections.call_pd(put).await.unwrap().header.unwrap().error, None);

    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let from = incoming.local_addr().unwrap().to_string();
    let endpoint = PdServer::new(AsTikv(primary.txn.pd().clone()));
    let endpoint = tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(endpoint, incoming));
    let follow = || Background::ctl(&target, &standby_args("follow", &from, &["--txn"]));

    let mut follower = follow();
    must_catch_up(STANDBY, &standby, &primary).await;
    as_follower(&target).await.commit(&[("deleted", Some("kept"))]).await;
    rustix::process::kill_process(Pid::from_child(&follower.0), Signal::TERM).unwrap();
    assert_eq!(follower.0.wait().unwrap().code(), Some(1));
    let summary = follower.summary();
    assert!(summary["caught_up"] == false && summary["differences"] == 1, "{summary}");
    must_fail(&target, &["standby", "promote", "--yes"], 2, "no complete copy");

    let follower = follow();
    must_catch_up(STANDBY, &standby, &primary).await;
    assert_eq!(must_stop(follower)["differences"], 0);
    endpoint.abort();
    drop(source);
    assert_eq!(must_succeed(&target, &["standby", "promote", "--yes"])["compared"], true);
    assert_eq!(standby.txn_pairs().await, pairs(&[("a", "1")]));
}
