//! Watches against scripted stores, above all those that behave as TiKV does.

use client::{ChangeKind, KeyRange, Watch, WatchError, WatchOptions};
use futures::StreamExt;
use proto::cdcpb::change_data_request::Request;
use proto::cdcpb::event::row::OpType;
use proto::cdcpb::event::{Entries, Event, LogType, Row};
use proto::cdcpb::{self, ChangeDataEvent, ChangeDataRequest};
use proto::{errorpb, metapb};

use super::*;
use crate::fake::feed::Feed;

impl Feed {
    async fn request(&mut self) -> ChangeDataRequest {
        self.requests.message().await.expect("receive").expect("the stream is open")
    }

    async fn send(&self, to: &ChangeDataRequest, event: Event) {
        let event = cdcpb::Event {
            region_id: to.region_id,
            request_id: to.request_id,
            event: Some(event),
            ..Default::default()
        };
        let (events, resolved_ts) = (vec![event], None);
        self.events.send(ChangeDataEvent { events, resolved_ts }).await.expect("send");
    }

    async fn rows(&self, to: &ChangeDataRequest, entries: Vec<Row>) {
        self.send(to, Event::Entries(Entries { entries })).await;
    }

    async fn resolve(&self, to: &ChangeDataRequest, ts: u64) {
        let resolved_ts = Some(cdcpb::ResolvedTs {
            regions: vec![to.region_id],
            request_id: if self.features.is_some() { to.request_id } else { 0 },
            ts,
            ..Default::default()
        });
        let events = Vec::new();
        self.events.send(ChangeDataEvent { events, resolved_ts }).await.expect("send");
    }
}

fn row(kind: LogType, key: &'static [u8], commit_ts: u64) -> Row {
    Row {
        r#type: kind.into(),
        op_type: OpType::Put.into(),
        key: key.into(),
        value: if kind == LogType::Commit { "" } else { "value" }.into(),
        start_ts: 101,
        commit_ts,
        ..Default::default()
    }
}

fn initialized() -> Row {
    row(LogType::Initialized, b"", 0)
}

async fn watch_after_100(client: &TxnClient, range: impl Into<KeyRange>) -> Watch {
    let options = WatchOptions {
        after: Some(Ts(100).into()),
        ..Default::default()
    };
    client.watch(range, options).await.expect("watch")
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_follower_sends_its_kind_and_its_name() {
    let (fake, client) = start_v1().await;
    client.watch_as(cdcpb::Follower::Backup);
    let options = WatchOptions {
        after: Some(Ts(100).into()),
        name: "backup follow".to_owned(),
        ..Default::default()
    };
    let _watch = client.watch("a".."c", options).await.expect("watch");
    let sent = fake.next_feed().await.request().await.extensions.expect("extensions");
    assert_eq!((sent.follower(), &*sent.name), (cdcpb::Follower::Backup, "backup follow"));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn a_watch_accepts_an_offered_idle_set_and_follows_it() {
    let (fake, client) = start_v1().await;
    let mut watch = watch_after_100(&client, "a".."c").await;
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    feed.rows(&request, vec![initialized()]).await;
    let resolved = |ts, joined: Option<Vec<u64>>| ChangeDataEvent {
        events: Vec::new(),
        resolved_ts: Some(cdcpb::ResolvedTs {
            ts,
            offers_idle_set: joined.is_none(),
            idle_set: joined.map(|joined| cdcpb::IdleSetChange {
                left: Vec::new(),
                joined,
            }),
            ..Default::default()
        }),
    };
    feed.events.send(resolved(100, None)).await.expect("send");
    assert!(matches!(feed.request().await.request, Some(Request::Resolve(resolve)) if resolve.accepts_idle_set));
    feed.events
        .send(resolved(100, Some(vec![request.region_id])))
        .await
        .expect("send");
    feed.rows(&request, vec![row(LogType::Committed, b"b", 105)]).await;
    feed.events.send(resolved(110, Some(Vec::new()))).await.expect("send");
    let batch = watch.try_next().await.expect("a batch").expect("the watch is open");
    assert_eq!((batch.changes.len(), watch.checkpoint().ts), (1, Ts(110)));
}

#[tokio::test(crate = "crate::virtual_time")]
async fn watch_of_tikv_joins_both_phases_across_a_leader_change() {
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    let mut watch = watch_after_100(&client, "a".."c").await;
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    assert_eq!((feed.store, feed.features.as_deref()), (1, Some("stream-multiplexing")));
    assert_eq!(
        (&request.start_key, &request.end_key),
        (&client.border("a"), &client.border("c"))
    );
    assert_eq!(request.header.as_ref().expect("a header").cluster_id, crate::fake::CLUSTER);
    feed.rows(&request, vec![row(LogType::Prewrite, b"b", 0), initialized()])
        .await;
    feed.resolve(&request, 101).await;

    fake.lead(b"a", 2);
    let leader = Some(metapb::Peer {
        id: 102,
        store_id: 2,
        ..Default::default()
    });
    let error = cdcpb::Error {
        not_leader: Some(errorpb::NotLeader { region_id: 1, leader }),
        ..Default::default()
    };
    feed.send(&request, Event::Error(error)).await;
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    assert_eq!((feed.store, request.checkpoint_ts), (2, 101));
    let rows = vec![
        row(LogType::Commit, b"b", 105),
        row(LogType::Prewrite, b"b", 0),
        initialized(),
    ];
    feed.rows(&request, rows).await;
    feed.resolve(&request, 110).await;

    let batch = watch.try_next().await.expect("a batch").expect("the watch is open");
    let [change] = &batch.changes[..] else { panic!("{batch:?}") };
    assert_eq!((&change.key[..], &change.value[..]), (&b"b"[..], &b"value"[..]));
    assert_eq!(
        (change.start_ts, change.commit_ts, watch.checkpoint().ts),
        (Ts(101), Ts(105), Ts(110))
    );
}

#[tokio::test(crate = "crate::virtual_time")]
async fn watch_of_tikv_needs_an_option_for_the_prefix_r_and_accepts_empty_rows() {
    let (_fake, client) = start_tikv(ClientOptions::default()).await;
    for prefix in ["row/", "table/", ""] {
        let mut watch = watch_after_100(&client, KeyRange::prefix(prefix)).await;
        let error = watch.try_next().await.expect_err("it could omit changes");
        assert!(error.to_string().contains("accept-omissions"), "{error}");
    }
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    let options = WatchOptions {
        after: Some(Ts(100).into()),
        accept_omissions: true,
        ..Default::default()
    };
    let mut watch = client.watch(KeyRange::prefix("row/"), options).await.expect("watch");
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    let rows = vec![initialized(), Row::default(), row(LogType::Committed, b"row/1", 105)];
    feed.rows(&request, rows).await;
    feed.resolve(&request, 110).await;
    let batch = watch.try_next().await.expect("a batch").expect("the watch is open");
    assert_eq!(Vec::from_iter(batch.changes.iter().map(|change| &change.key)), ["row/1"]);
}

#[tokio::test(crate = "crate::virtual_time")]
async fn watch_of_tikv_checks_the_safe_point() {
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    fake.safe_point.store(150, Ordering::SeqCst);
    let mut watch = watch_after_100(&client, "a".."c").await;
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    feed.rows(&request, vec![row(LogType::Committed, b"b", 160), initialized()])
        .await;
    let failure = watch.next().await;
    assert!(
        matches!(failure, Some(Err(WatchError::CheckpointTooOld { oldest: Ts(150), .. }))),
        "{failure:?}"
    );
    assert!(watch.next().await.is_none());
}

#[tokio::test(crate = "crate::virtual_time")]
async fn watch_of_tikv_resolves_abandoned_locks() {
    let (fake, client) = start_tikv(ClientOptions::default()).await;
    leave_locks(&fake, &["d", "q"], 10, false);
    fake.pass(100);
    let _watch = watch_after_100(&client, "a".."c").await;
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    feed.rows(&request, vec![initialized()]).await;
    // The lock is outside the watched range, but holds back its region.
    let is_resolved = async {
        while fake.mvcc().locks().iter().any(|(key, _)| key == "d") {
            base::runtime::sleep(Duration::from_millis(20)).await;
        }
    };
    base::runtime::timeout(Duration::from_secs(60), is_resolved)
        .await
        .expect("the lock is resolved");
}

#[tokio::test(crate = "crate::virtual_time")]
async fn invalid_watches_are_rejected() {
    let (_fake, client) = start_tikv(ClientOptions::default()).await;
    let future = WatchOptions {
        after: Some(Ts::MAX.into()),
        ..Default::default()
    };
    let foreign = WatchOptions {
        after: Some(format!("100@{}", client.pd().cluster_id() + 1).parse().expect("valid")),
        ..Default::default()
    };
    for (range, options, expected) in [
        (("a".."b").into(), foreign, "belongs to another cluster"),
        (KeyRange::from("b".."a"), WatchOptions::default(), "is empty"),
        (("a".."b").into(), future, "is after the current timestamp"),
    ] {
        let error = client.watch(range, options).await.expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[tokio::test(crate = "crate::virtual_time")]
async fn watches_share_a_stream_and_survive_its_end() {
    let (fake, client) = start(setups()[2].clone()).await;
    let (mut watch, dropped) = (
        watch_after_100(&client, .."c").await,
        watch_after_100(&client, "d".."e").await,
    );
    let mut feed = fake.next_feed().await;
    assert_eq!(feed.features, None);
    assert_ne!(feed.request().await.request_id, feed.request().await.request_id);
    drop(dropped);
    assert!(matches!(feed.request().await.request, Some(Request::Deregister(_))));

    drop(feed);
    let mut feed = fake.next_feed().await;
    let request = feed.request().await;
    let deletion = Row {
        op_type: OpType::DeleteRange.into(),
        value: Bytes::new(),
        start_ts: 105,
        ..row(LogType::Committed, b"", 105)
    };
    feed.rows(&request, vec![deletion, initialized()]).await;
    assert!(matches!(feed.request().await.request, Some(Request::Resolve(resolve)) if resolve.ts == 105));
    feed.resolve(&request, 105).await;
    let batch = watch.try_next().await.expect("a batch").expect("the watch is open");
    let [change] = &batch.changes[..] else { panic!("{batch:?}") };
    assert_eq!(
        (change.kind, &change.key[..], &change.end_key[..]),
        (ChangeKind::DeleteRange, &b""[..], &b"c"[..])
    );

    drop(watch);
    while let Ok(Some(_)) = feed.requests.message().await {}
}
