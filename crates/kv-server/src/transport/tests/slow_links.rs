//! The two connections to a store, while the one for data is stalled or breaks.

use futures::StreamExt as _;
use prost::Message as _;
use proto::ferrite_raft::RaftBatch;
use tokio_util::codec::{FramedRead, LengthDelimitedCodec};

use super::*;

/// The `raft` crate's numbers.
const APPEND: u32 = 3;
const VOTE: u32 = 5;
const HEARTBEAT: u32 = 8;
/// More than the buffers of a socket hold.
const LARGE_BYTES: usize = 32 << 20;

type Frames = FramedRead<TcpStream, LengthDelimitedCodec>;

fn of_kind(kind: u32, index: u64) -> RaftMessage {
    RaftMessage { kind, ..message(index) }
}

async fn receive(frames: &mut Frames) -> Option<Vec<u64>> {
    let frame = tokio::time::timeout(TIMEOUT, frames.next())
        .await
        .expect("no timeout")?
        .ok()?;
    let batch = RaftBatch::decode(frame).expect("a batch");
    Some(batch.messages.iter().map(|message| message.index).collect())
}

/// Returns a network, and the receiving ends of its connections for control messages and for data.
async fn connect(dir: &tempfile::TempDir) -> (Network, Frames, Frames) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let network = network(listener.local_addr().expect("it has an address"), dir);
    network.send(vec![of_kind(HEARTBEAT, 0), of_kind(APPEND, 1)]);
    let mut ends = BTreeMap::new();
    for _ in 0..2 {
        let accepted = tokio::time::timeout(TIMEOUT, listener.accept()).await;
        let (mut socket, _) = accepted.expect("two connections").expect("it is accepted");
        assert_eq!(socket.read_u64().await.expect("a preface").to_be_bytes(), *frames::PREFACE);
        let mut frames = FramedRead::new(socket, frames::codec());
        ends.insert(receive(&mut frames).await.expect("a frame")[0], frames);
    }
    let [control, data] = [0, 1].map(|index| ends.remove(&index).expect("each has its message"));
    (network, control, data)
}

#[tokio::test]
async fn heartbeats_and_votes_overtake_an_append_which_is_sent_once() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (network, mut control, mut data) = connect(&dir).await;
    let mut probe = of_kind(APPEND, 2);
    probe.entries.push(Entry {
        data: vec![0; LARGE_BYTES].into(),
        ..Entry::default()
    });
    let beat = RaftMessage {
        is_beat: true,
        ..message(3)
    };
    for urgent in [beat, of_kind(HEARTBEAT, 4), of_kind(VOTE, 5)] {
        network.send(vec![probe.clone(), urgent.clone()]);
        assert_eq!(receive(&mut control).await, Some(vec![urgent.index]));
    }
    network.send(vec![of_kind(APPEND, 6)]);
    assert_eq!(receive(&mut data).await, Some(vec![2]));
    assert_eq!(receive(&mut data).await, Some(vec![6]));
}

#[tokio::test]
async fn the_connections_end_together() {
    for closes_data in [false, true] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (_network, control, data) = connect(&dir).await;
        let (closed, mut other) = if closes_data { (data, control) } else { (control, data) };
        drop(closed);
        assert_eq!(receive(&mut other).await, None);
    }
}
