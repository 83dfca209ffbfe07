//! The meta storage service.

use pd::etcd::EtcdRequest;
use proto::etcdserverpb::CompactionRequest;
use proto::ferrite_pd::etcd_command::Kind;
use proto::meta_storagepb::event::EventType;
use proto::meta_storagepb::meta_storage_client::MetaStorageClient;
use proto::meta_storagepb::*;
use test_pd::TestPd;
use tonic::Code;
use tonic::transport::Channel;

use crate::etcd::local;

pub(super) async fn connect(pd: &TestPd) -> MetaStorageClient<Channel> {
    MetaStorageClient::connect(format!("http://{}", pd.address)).await.unwrap()
}

pub(super) async fn put(client: &mut MetaStorageClient<Channel>, key: &'static str, value: &'static str) -> PutResponse {
    let request = PutRequest {
        key: key.into(),
        value: value.into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    client.put(request).await.unwrap().into_inner()
}

fn range(revision: i64) -> GetRequest {
    GetRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        limit: 1,
        revision,
        header: None,
    }
}

fn watch(start_revision: i64) -> WatchRequest {
    WatchRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        start_revision,
        prev_kv: true,
        header: None,
    }
}

fn delete_range() -> DeleteRequest {
    DeleteRequest {
        key: "a/".into(),
        range_end: "a0".into(),
        prev_kv: true,
        header: None,
    }
}

#[tokio::test]
async fn keys_are_put_read_and_deleted() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let first = put(&mut client, "a/1", "old").await.header.unwrap().revision;
    assert_eq!(put(&mut client, "a/1", "new").await.prev_kv.unwrap().value, "old");
    put(&mut client, "a/2", "x").await;
    let found = client.get(range(0)).await.unwrap().into_inner();
    assert_eq!((found.count, found.more, &found.kvs[0].value[..]), (2, true, &b"new"[..]));
    assert_eq!(client.get(range(first)).await.unwrap().into_inner().kvs[0].value, "old");
    let deleted = client.delete(delete_range()).await.unwrap().into_inner();
    assert_eq!((deleted.deleted, deleted.prev_kvs.len()), (2, 2));
    let empty = client.get(range(0)).await.unwrap().into_inner();
    assert_eq!((empty.count, empty.header.unwrap().error), (0, None));

    let error = put(&mut client, "", "x").await.header.unwrap().error.unwrap();
    assert_eq!((error.r#type(), &*error.message), (ErrorType::Unknown, "the key is empty"));
    let header = Some(RequestHeader {
        cluster_id: 1,
        source: String::new(),
    });
    let foreign = client.get(GetRequest { header, ..range(0) }).await;
    assert_eq!(foreign.unwrap_err().code(), Code::FailedPrecondition);
}

#[tokio::test]
async fn watches_report_changes_and_compaction() {
    let pd = TestPd::start().await;
    let mut client = connect(&pd).await;
    let first = put(&mut client, "a/1", "old").await.header.unwrap().revision;
    let mut live = client.watch(watch(0)).await.unwrap().into_inner();
    put(&mut client, "b", "outside").await;
    put(&mut client, "a/1", "new").await;
    let events = live.message().await.unwrap().unwrap().events;
    assert_eq!((events.len(), &events[0].kv.as_ref().unwrap().value[..]), (1, &b"new"[..]));
    let revision = client
        .delete(delete_range())
        .await
        .unwrap()
        .into_inner()
        .header
        .unwrap()
        .revision;
    let event = live.message().await.unwrap().unwrap().events.remove(0);
    assert_eq!(event.r#type(), EventType::Delete);
    assert_eq!(event.prev_kv.unwrap().value, "new");

    let mut replay = client.watch(watch(first)).await.unwrap().into_inner();
    assert_eq!(replay.message().await.unwrap().unwrap().events.len(), 3);

    let compact = CompactionRequest {
        revision,
        ..CompactionRequest::default()
    };
    local::ask(pd.pd.handle(), EtcdRequest::Write(Kind::Compact(compact)))
        .await
        .unwrap();
    let mut late = client.watch(watch(first)).await.unwrap().into_inner();
    let response = late.message().await.unwrap().unwrap();
    assert_eq!(response.compact_revision, revision);
    assert_eq!(response.header.unwrap().error.unwrap().r#type(), ErrorType::DataCompacted);
    assert_eq!(late.message().await.unwrap(), None);
}

#[tokio::test]
async fn dropped_watches_free_their_slots() {
    use futures::{FutureExt, StreamExt};

    let pd = TestPd::start().await;
    let (handle, key, end) = (pd.pd.handle(), "a".into(), "".into());
    // One more than a member allows at a time.
    for _ in 0..=10_000 {
        let mut watch = Box::pin(local::watch(handle, (&key, &end), 1, false).await.unwrap());
        assert!(watch.next().now_or_never().is_none());
    }
    let mut watch = Box::pin(local::watch(handle, (&key, &end), 1, false).await.unwrap());
    assert!(watch.next().now_or_never().is_none());
    put(&mut connect(&pd).await, "a", "1").await;
    assert_eq!(watch.next().await.unwrap().unwrap().events.len(), 1);
}
