//! Tests that a watch delivers every revision exactly once and in order, across leader failures.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use futures::{StreamExt, stream};
use proto::etcdserverpb::watch_client::WatchClient;
use proto::etcdserverpb::watch_request::RequestUnion;
use proto::mvccpb::Event;

use super::*;

/// How often the leader is killed.
const KILLS: usize = 4;

pub fn create(create: WatchCreateRequest) -> WatchRequest {
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

/// Watches all changes from revision `from` until `done` is set, switching members when one fails.
async fn follow(client: Arc<Client>, from: i64, done: Arc<AtomicBool>, seen: Arc<AtomicUsize>) -> Vec<Event> {
    let mut events: Vec<Event> = Vec::new();
    let next = |events: &[Event]| {
        events
            .last()
            .map_or(from, |event| event.kv.as_ref().expect("a pair").mod_revision + 1)
    };
    while !done.load(Ordering::Relaxed) {
        let wanted = create(WatchCreateRequest {
            key: "w/".into(),
            range_end: after("w/"),
            start_revision: next(&events),
            ..WatchCreateRequest::default()
        });
        let requests = stream::once(async { wanted }).chain(stream::pending());
        let mut channel = WatchClient::new(client.channel().await);
        let Ok(answers) = channel.watch(requests).await else {
            continue;
        };
        let mut answers = answers.into_inner();
        while let Ok(Ok(Some(answer))) = tokio::time::timeout(Duration::from_secs(2), answers.message()).await {
            assert!(!answer.canceled, "{answer:?}");
            events.extend(answer.events);
            seen.store(events.len(), Ordering::Relaxed);
        }
        client.next.fetch_add(1, Ordering::Relaxed);
    }
    events
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: waits for elections, or for stores to count as down"]
async fn watch_has_no_gaps_or_duplicates_across_leader_failures() {
    let mut cluster = members(3);
    let client = Client::new(&cluster);
    let first = client.must_read("w/").await.header.expect("a header").revision + 1;
    let (done, seen) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
    let watcher = tokio::spawn(follow(Arc::new(Client::new(&cluster)), first, done.clone(), seen.clone()));
    let (mut acknowledged, mut unknown) = (0, 0);
    for kill in 0..KILLS {
        for number in 0..200 {
            match client
                .try_put(&format!("w/{}", number % 7), &format!("{kill}/{number}"), 0)
                .await
            {
                Ok(_) => acknowledged += 1,
                Err(error) => {
                    assert_eq!(error.code(), Code::Unavailable, "{error:?}");
                    unknown += 1;
                    client.next.fetch_add(1, Ordering::Relaxed);
                }
            }
            if number == 100 {
                let leads = must_lead(&cluster, &[0, 1, 2]).await;
                cluster.nodes[leads].kill();
                cluster.nodes[leads].start();
            }
        }
        cluster.nodes.iter_mut().for_each(test_cluster::Node::must_be_ready);
    }
    let last = client.must_read("w/").await.header.expect("a header").revision;
    let deadline = MonoTime::now() + TIMEOUT;
    while (seen.load(Ordering::Relaxed) as i64) < last + 1 - first {
        assert!(
            MonoTime::now() < deadline,
            "{seen:?} of {} changes were delivered",
            last + 1 - first
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    done.store(true, Ordering::Relaxed);
    let events = watcher.await.expect("the watcher ends");
    let revisions: Vec<i64> = events
        .iter()
        .map(|event| event.kv.as_ref().expect("a pair").mod_revision)
        .collect();
    assert_eq!(
        revisions,
        (first..=last).collect::<Vec<_>>(),
        "each write is a revision, delivered once"
    );
    assert!(revisions.len() >= acknowledged && revisions.len() <= acknowledged + unknown);
    println!(
        "{KILLS} leaders killed: {} changes delivered once and in order; {unknown} writes of unknown outcome",
        revisions.len()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_survives_half_close() {
    let cluster = members(1);
    let client = Client::new(&cluster);
    client.must_read("w").await;
    let request = create(WatchCreateRequest {
        key: "w".into(),
        ..WatchCreateRequest::default()
    });
    let mut watch = WatchClient::new(client.channel().await);
    let mut responses = watch.watch(stream::iter([request])).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    client.try_put("w", "1", 0).await.unwrap();
    let response = responses.message().await.unwrap().expect("the stream stays open");
    assert_eq!(response.events[0].kv.as_ref().unwrap().value, "1");
}
