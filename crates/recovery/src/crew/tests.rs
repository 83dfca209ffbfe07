//! Rounds on the board of a real PD.

use client::Pd;
use prost::Message;
use proto::etcdserverpb::kv_client::KvClient;
use proto::etcdserverpb::{PutRequest, RangeRequest};
use proto::ferrite_backup::Span;
use test_pd::TestPd;
use testkit::Wait;

use super::*;
use crate::Connections;

/// Its feed counts its rounds, and it reports that number with its first key.
struct Counter;

impl Worker for Counter {
    type Feed = u32;
    type Error = backup::Error;

    async fn perform(&self, share: &Share<'_>, feed: &mut Option<u32>) -> backup::Result<bytes::Bytes> {
        let rounds = feed.insert(feed.unwrap_or(0) + 1);
        Ok(format!("{}{rounds}", share.span.start.escape_ascii()).into())
    }
}

async fn start() -> (TestPd, Connections) {
    let server = TestPd::start().await;
    let pd = Pd::connect(&[server.address.to_string()], Duration::from_secs(20)).await;
    (server, Connections::new(&pd.unwrap()))
}

fn board(cluster: &Connections) -> Board<'_> {
    Board {
        cluster,
        prefix: "/test/".to_owned(),
        span: Span::default(),
        poll_interval: Duration::from_millis(5),
    }
}

/// Returns a coordinator whose load needs three processes.
async fn take_over<'a>(crew: &'a Crew, cluster: &'a Connections) -> Coordinator<'a> {
    let (coordinator, keys) = (Coordinator::new(crew, board(cluster)), ["a", "m", "z"].map(Into::into).into());
    coordinator.take_over().await.unwrap();
    coordinator.set_load(vec![Load { work: 3, keys }], 3.0);
    coordinator
}

/// Returns the reports of a round from `after_ts` to the next timestamp.
async fn run(coordinator: &Coordinator<'_>, own: &mut Member<Counter>, shares: &[Assignment], after_ts: u64) -> Option<String> {
    let round = Round {
        after_ts,
        until_ts: after_ts + 1,
        shares: shares.to_vec(),
        ..Round::default()
    };
    let reports = coordinator.run(own, (&round, "".into()), |_| Ok(())).await.unwrap()?;
    Some(Vec::from_iter(reports.values().map(|report| report.escape_ascii().to_string())).join(" "))
}

async fn with_helper(cluster: &Connections, id: u64, test: impl Future<Output = ()>) {
    let board = board(cluster);
    let test = async {
        wait_until(async || board.read().await.unwrap().ready.contains(&id)).await;
        test.await;
    };
    tokio::select! {
        failed = Member::new(Counter).help(&board, id) => panic!("{failed:?}"),
        () = test => {}
    }
}

async fn wait_until(mut holds: impl AsyncFnMut() -> bool) {
    let mut pauses = Wait::up_to(Duration::from_secs(60)).pauses();
    while !holds().await {
        runtime::sleep(pauses.next().expect("the condition holds in time")).await;
    }
}

#[tokio::test]
async fn only_a_listed_helper_on_the_board_gets_a_share_and_feeds_stay_open_between_rounds() {
    let ((_server, cluster), crew) = (start().await, Crew::default());
    // Helper 1 has ended, and helper 2 belongs to a release that does not put itself on the board.
    board(&cluster).add_helper(1).await.unwrap();
    crew.set_helpers(vec![2, 3]);
    let test = async {
        let (coordinator, own) = (take_over(&crew, &cluster).await, &mut Member::new(Counter));
        let shares = coordinator.plan().await.unwrap();
        assert_eq!(Vec::from_iter(shares.iter().map(|share| share.helper_id)), [0, 3]);
        assert_eq!(
            (crew.requested(), board(&cluster).read().await.unwrap().ready),
            (Some(2), vec![3])
        );
        for (after_ts, expected) in [(10, "1 z1"), (11, "2 z2"), (11, "1 z1")] {
            assert_eq!(run(&coordinator, own, &shares, after_ts).await.unwrap(), expected);
        }
    };
    with_helper(&cluster, 3, Box::pin(test)).await;
}

#[tokio::test]
async fn a_lost_helper_ends_its_round_and_a_replaced_coordinator_disturbs_none() {
    let ((_server, cluster), crew) = (start().await, Crew::default());
    board(&cluster).add_helper(1).await.unwrap();
    crew.set_helpers(vec![1]);
    let (paused, successor) = (take_over(&crew, &cluster).await, take_over(&crew, &cluster).await);
    let (shares, own) = (successor.plan().await.unwrap(), &mut Member::new(Counter));
    crew.set_helpers(Vec::new());
    assert_eq!(run(&successor, own, &shares, 20).await, None);
    assert_eq!(run(&paused, own, &shares[..1], 10).await, None);
    assert_eq!(board(&cluster).read().await.unwrap().round.after_ts, 20);
}

/// A log's coordinator of release 0.6.0 writes only the round, and waits for every helper that PD lists.
#[tokio::test]
async fn a_helper_reports_to_a_coordinator_of_the_previous_release() {
    let (_server, cluster) = start().await;
    let (helper_id, span) = (7, Some(Span::default()));
    let round = Round {
        shares: vec![Assignment { helper_id, span }],
        ..Round::default()
    };
    let put = PutRequest {
        key: "/test/round".into(),
        value: round.encode_to_vec().into(),
        ..PutRequest::default()
    };
    let get = RangeRequest {
        key: "/test/progress/done/7".into(),
        ..RangeRequest::default()
    };
    let test = async {
        let (put, get) = (
            async |channel| KvClient::new(channel).put(put.clone()).await,
            async |channel| KvClient::new(channel).range(get.clone()).await,
        );
        cluster.call_pd(put).await.unwrap();
        wait_until(async || cluster.call_pd(get).await.unwrap().count == 1).await;
    };
    with_helper(&cluster, helper_id, Box::pin(test)).await;
}
