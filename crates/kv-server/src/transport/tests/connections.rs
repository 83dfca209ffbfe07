//! Connections that the listener has handed over to another thread, with and without TLS.

use bytes::BytesMut;
use futures::StreamExt as _;
use proto::ferrite_raft::RaftBatch;
use tls::authority::{Authority, Files};
use tokio::io::AsyncWriteExt as _;
use tokio_util::codec::FramedRead;

use super::*;

/// Starts a store, and returns a dialer that it accepts.
fn start(is_secure: bool, dir: &tempfile::TempDir) -> (Sink, Dialer) {
    if !is_secure {
        return (Sink::start(CLUSTER, free_port()), Dialer::plain());
    }
    let (authority, files) = (Authority::new("ours"), Files::new(dir.path(), "store"));
    files
        .write(&[&authority], &authority.issue("store"))
        .expect("write the files");
    let options = tls::ServerOptions {
        certificate: files.cert.as_path().into(),
        key: files.key.as_path().into(),
        clients: tls::ClientAuth::Required(files.ca.as_path().into()),
        allowed_cn: Vec::new(),
        protocols: vec!["h2"],
    };
    let acceptor = tls::Acceptor::new(&options).expect("good files");
    let dialer = Dialer::new(Some(&files.client_options())).expect("good files");
    (Sink::start_with(CLUSTER, free_port(), Some(acceptor)), dialer)
}

/// Connects, and sends `bytes` in one write.
async fn connect(sink: &Sink, dialer: &Dialer, bytes: &[u8]) -> Box<dyn tls::Stream> {
    let address = sink.listener.address.to_string();
    let mut stream = dialer.stream(&address, |_| Ok(())).await.expect("it listens");
    send(&mut stream, bytes).await;
    stream
}

async fn send(stream: &mut Box<dyn tls::Stream>, bytes: &[u8]) {
    stream.write_all(bytes).await.expect("it is open");
    stream.flush().await.expect("it is open");
}

fn frame(cluster: ClusterId, message: RaftMessage) -> Vec<u8> {
    let batch = RaftBatch {
        cluster_id: cluster.0,
        messages: vec![message],
        ..RaftBatch::default()
    };
    let mut bytes = BytesMut::new();
    frames::put(&batch, &mut bytes);
    bytes.to_vec()
}

/// Returns the reason that the store sends before it closes the connection, if any.
async fn must_close(stream: Box<dyn tls::Stream>) -> Option<String> {
    let mut reasons = FramedRead::new(stream, frames::codec());
    let mut next = async || tokio::time::timeout(TIMEOUT, reasons.next()).await.expect("it closes")?.ok();
    let reason = next().await?;
    assert_eq!(next().await, None);
    Some(String::from_utf8_lossy(&reason).into_owned())
}

#[tokio::test]
async fn frames_of_any_size_arrive_until_the_listener_stops() {
    for is_secure in [false, true] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (sink, dialer) = start(is_secure, &dir);
        let entry = Entry {
            data: (0..3_000_000_u32).map(|number| number as u8).collect::<Vec<_>>().into(),
            ..Entry::default()
        };
        let large = RaftMessage {
            entries: vec![entry],
            ..message(2)
        };
        let (first, second) = (frame(CLUSTER, message(1)), frame(CLUSTER, large.clone()));
        let mut stream = connect(&sink, &dialer, &[&frames::PREFACE[..], &first[..], &second[..2]].concat()).await;
        must("the frame behind the preface arrives", || sink.indexes() == [1]).await;
        send(&mut stream, &[&second[2..], &frame(CLUSTER, message(3))[..]].concat()).await;
        must("the other frames arrive", || sink.indexes() == [1, 2, 3]).await;
        assert!(sink.got.lock()[1] == large);
        assert!(sink.listener.stop(TIMEOUT).await);
        assert_eq!(must_close(stream).await, None);
    }
}

#[tokio::test]
async fn a_rejected_sender_gets_the_reason() {
    for is_secure in [false, true] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (sink, dialer) = start(is_secure, &dir);
        let reason = must_close(connect(&sink, &dialer, b"ferraft9").await).await;
        assert!(reason.is_some_and(|reason| reason.contains("protocol version")));
        let faults = [(frame(ClusterId(8), message(1)), "cluster 8"), (vec![0xff; 4], "too big")];
        for (accepted, (bytes, expected)) in faults.into_iter().enumerate() {
            let start = [&frames::PREFACE[..], &frame(CLUSTER, message(1))[..]].concat();
            let mut stream = connect(&sink, &dialer, &start).await;
            must("the first frame arrives", || sink.indexes().len() > accepted).await;
            send(&mut stream, &bytes).await;
            let reason = must_close(stream).await.expect("a reason");
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
