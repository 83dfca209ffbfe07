//! The framed timestamp protocol, both on a raw socket and through our client.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::{FutureExt as _, SinkExt as _};
use net::listen::{self, Listener, Protocol, Served};
use prost::Message as _;
use proto::tso_frames::{FRAME_MAX, PREFACE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::codec::{Framed, LengthDelimitedCodec};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A PD whose listener passes connections with the frame preface to the protocol that `extra_protocol` returns.
struct Listening {
    listener: Listener,
    pd: Pd,
    _dir: tempfile::TempDir,
}

impl Listening {
    fn start(extra_protocol: impl FnOnce(Handle) -> Option<Protocol>) -> Listening {
        let dir = tempfile::tempdir().unwrap();
        let port = listen::bind("127.0.0.1:0".parse().unwrap(), "--pd-addr").unwrap();
        let pd = open_alone(&dir.path().join("pd"), format!("http://{}", port.local_addr().unwrap()));
        let served = Served {
            routes: routes(pd.handle().clone()),
            extra_protocol: extra_protocol(pd.handle().clone()),
            ..Served::default()
        };
        let listener = listen::serve(port, served, 100, None).unwrap();
        Listening { listener, pd, _dir: dir }
    }

    async fn client(&self) -> client::Pd {
        let address = self.listener.address.to_string();
        client::Pd::connect(&[address], TIMEOUT).await.unwrap()
    }

    async fn frames(&self) -> Framed<TcpStream, LengthDelimitedCodec> {
        let mut tcp = TcpStream::connect(self.listener.address).await.unwrap();
        tcp.write_all(PREFACE).await.unwrap();
        assert_eq!(tcp.read_u64().await.unwrap().to_be_bytes(), *PREFACE);
        Framed::new(tcp, LengthDelimitedCodec::new())
    }

    /// Requests a timestamp directly, bypassing the listener.
    async fn timestamp(&self) -> Ts {
        match ask(self.pd.handle(), Request::Tso { count: 1 }).await.unwrap() {
            Reply::Timestamps { last, .. } => last,
            other => panic!("{other:?}"),
        }
    }
}

fn request(cluster_id: u64, count: u32) -> Bytes {
    let header = Some(RequestHeader {
        cluster_id,
        ..RequestHeader::default()
    });
    let request = TsoRequest {
        header,
        count,
        ..TsoRequest::default()
    };
    request.encode_to_vec().into()
}

#[tokio::test]
async fn requests_that_come_together_are_answered_in_order() {
    let pd = Listening::start(|handle| Some(tso::frames(handle)));
    let mut frames = pd.frames().await;
    let mut last = pd.timestamp().await;
    for count in 1..=50 {
        frames.feed(request(CLUSTER, count)).await.unwrap();
    }
    frames.send(request(CLUSTER, 51)).await.unwrap();
    for count in 1..=51 {
        let answer = TsoResponse::decode(frames.next().await.unwrap().unwrap()).unwrap();
        must_be_ok(answer.header);
        let returned = answer.timestamp.unwrap();
        let ts = Ts::compose(returned.physical as u64, returned.logical as u64);
        assert_eq!(answer.count, count);
        assert!(ts.0 >= last.0 + u64::from(count), "{count} up to {ts}, after {last}");
        last = ts;
    }
    assert!(pd.timestamp().await > last);
}

#[tokio::test]
async fn a_rejected_frame_gets_an_error_and_closes_the_connection() {
    let pd = Listening::start(|handle| Some(tso::frames(handle)));
    let framed = |body: &[u8]| [&(body.len() as u32).to_be_bytes(), body].concat();
    let too_long = (FRAME_MAX as u32 + 1).to_be_bytes().to_vec();
    for (bytes, expected) in [
        (framed(&request(CLUSTER + 1, 1)), "mismatch cluster id"),
        (framed(&request(CLUSTER, u32::MAX)), "timestamps"),
        (framed(b"\xff\xff"), "decode"),
        (too_long, "too big"),
    ] {
        let mut frames = pd.frames().await;
        frames.get_mut().write_all(&bytes).await.unwrap();
        let answer = TsoResponse::decode(frames.next().await.unwrap().unwrap()).unwrap();
        assert_eq!(answer.timestamp, None);
        let returned = must_fail(answer.header, ErrorType::Unknown);
        assert!(returned.contains(expected), "{expected}: {returned}");
        assert!(frames.next().await.is_none(), "{expected}");
    }
    let mut later_release = TcpStream::connect(pd.listener.address).await.unwrap();
    later_release.write_all(b"fertso2\0").await.unwrap();
    assert_eq!(later_release.read(&mut [0]).await.unwrap(), 0);
}

#[tokio::test]
async fn our_client_asks_in_frames_and_connects_again_when_they_break() {
    let connections = Arc::new(AtomicUsize::new(0));
    let cut = Arc::new(tokio::sync::Notify::new());
    let pd = Listening::start(|handle| {
        let Protocol { first_byte, role, serve } = tso::frames(handle);
        let (connections, cut) = (connections.clone(), cut.clone());
        let serve = move |connection| {
            connections.fetch_add(1, Ordering::SeqCst);
            let cut = Box::pin(cut.clone().notified_owned());
            futures::future::select(cut, serve(connection)).map(drop).boxed()
        };
        let serve = Arc::new(serve);
        Some(Protocol { first_byte, role, serve })
    });
    let client = pd.client().await;
    for round in 1..=3 {
        for _ in 0..10 {
            let before = pd.timestamp().await;
            assert!(client.timestamp().await.unwrap() > before);
        }
        // A client that used gRPC would not have reconnected.
        assert_eq!(connections.load(Ordering::SeqCst), round);
        cut.notify_waiters();
    }
}

/// This happens behind a proxy that supports only HTTP.
#[tokio::test]
async fn our_client_falls_back_to_grpc_if_frames_are_rejected_or_ignored() {
    let swallows = Protocol {
        first_byte: PREFACE[0],
        role: net::access::Role::Client,
        serve: Arc::new(|connection| std::future::pending().map(move |()| drop(connection)).boxed()),
    };
    for extra_protocol in [None, Some(swallows)] {
        let pd = Listening::start(|_| extra_protocol);
        let client = pd.client().await;
        let before = pd.timestamp().await;
        assert!(client.timestamp().await.unwrap() > before);
    }
}
