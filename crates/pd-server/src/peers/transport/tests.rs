//! The connections to a member that is slow to read.

use bytes::Bytes;
use proto::ferrite_raft::{Entry, RaftMessage};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::*;

/// The `raft` crate's numbers.
const APPEND: u32 = 3;
const HEARTBEAT: u32 = 8;

fn of(raft: RaftMessage) -> GroupMessage {
    GroupMessage {
        raft: Some(raft),
        ..GroupMessage::default()
    }
}

fn large_append(index: u64) -> GroupMessage {
    let entry = Entry {
        data: vec![0; 1 << 20].into(),
        ..Entry::default()
    };
    of(RaftMessage {
        kind: APPEND,
        index,
        entries: vec![entry],
        ..RaftMessage::default()
    })
}

/// The member never extends HTTP/2's initial window of 64 KiB, so the append does not arrive.
#[tokio::test]
async fn a_heartbeat_overtakes_a_stalled_append() {
    const MARK: &[u8] = b"the heartbeat";
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let links = Links::new(1, String::new(), Dialer::plain());
    let heartbeat = of(RaftMessage {
        kind: HEARTBEAT,
        context: Bytes::from_static(MARK),
        ..RaftMessage::default()
    });
    links.send(MemberId(2), &url, vec![large_append(1), heartbeat]);
    let find = async || {
        let ((mut socket, _), mut bytes) = (listener.accept().await.expect("a connection"), Vec::new());
        while !bytes.windows(MARK.len()).any(|window| window == MARK) {
            assert!(socket.read_buf(&mut bytes).await.expect("it is open") > 0, "no heartbeat");
        }
    };
    tokio::select! {
        () = find() => {}
        () = find() => {}
        () = tokio::time::sleep(Duration::from_secs(20)) => panic!("no heartbeat"),
    }
}

#[tokio::test]
async fn a_queue_drops_repeats_and_is_bounded_by_bytes() {
    let queue = Queue::default();
    assert!(queue.push(large_append(0)) && !queue.push(large_append(0)));
    assert_eq!((1..40).filter(|index| queue.push(large_append(*index))).count(), 31);
    assert!(queue.next().await == [large_append(0)]);
    assert!(queue.push(large_append(32)));
}

/// With 10,000 tenants, the limits allow 32 MiB of etcd data, and 8 to 11 MiB each of keyspaces, grants, GC pins and rules.
#[tokio::test]
async fn a_member_accepts_a_snapshot_of_ten_thousand_tenants() {
    let keyspace = proto::keyspacepb::KeyspaceMeta {
        // This stands for a tenant's share of all that.
        name: "k".repeat((72 << 20) / 10_000),
        ..Default::default()
    };
    let state = proto::ferrite_pd::State {
        keyspaces: vec![keyspace; 10_000],
        ..Default::default()
    };
    let snapshot = GroupMessage {
        state: prost::Message::encode_to_vec(&state).into(),
        ..GroupMessage::default()
    };
    let batch = GroupBatch {
        messages: vec![snapshot],
        ..GroupBatch::default()
    };
    let peers = crate::peers::Peers::new(pd::Handle::not_started(MemberId(2)), Default::default(), Default::default());
    let port = net::listen::bind(([127, 0, 0, 1], 0).into(), "--pd-addr").expect("a free port");
    let routes = tonic::service::Routes::new(peers.into_server()).into_axum_router();
    let member = net::listen::serve(port, routes, 1, None).expect("it listens");
    let mut client = PdPeersClient::connect(format!("http://{}", member.address))
        .await
        .expect("it listens");
    client.raft(futures::stream::iter([batch])).await.expect("the snapshot fits");
}
