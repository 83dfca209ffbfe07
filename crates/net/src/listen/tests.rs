//! Tests of connection slots and graceful shutdown.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::Request;
use axum::routing::any;
use base::MonoTime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::*;

const PUT: &str = "/tikvpb.Tikv/RawPut";
const GET: &str = "/tikvpb.Tikv/RawGet";

async fn connect(listener: &Listener) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{}", listener.address)).expect("an address");
    endpoint.connect().await.expect("connects")
}

fn post(path: &str) -> Request<Body> {
    Request::post(path)
        .header("content-type", "application/grpc")
        .body(Body::empty())
        .expect("a request")
}

/// A guard that counts a running request.
struct Running(Arc<AtomicUsize>);

impl Running {
    fn new(count: &Arc<AtomicUsize>) -> Running {
        count.fetch_add(1, Ordering::SeqCst);
        Running(count.clone())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

async fn must_run(count: &AtomicUsize, expected: usize) {
    let deadline = MonoTime::now() + Duration::from_secs(20);
    while count.load(Ordering::SeqCst) != expected {
        assert!(
            MonoTime::now() < deadline,
            "{} requests are running, expected {expected}",
            count.load(Ordering::SeqCst)
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn connections_of_http_do_not_keep_the_other_protocol_out() {
    let greet = |mut connection: Connection| -> BoxFuture<'static, ()> {
        Box::pin(async move { connection.write_all(b"!").await.expect("it is open") })
    };
    let served = Served {
        extra_protocol: Some(Protocol {
            first_byte: b'f',
            role: Role::Client,
            serve: Arc::new(greet),
        }),
        ..Served::default()
    };
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, served, 1, None).expect("a bound socket can be served");
    let channel = connect(&listener).await;
    channel.clone().oneshot(post(GET)).await.expect("it has the one place");
    let mut other = TcpStream::connect(listener.address).await.expect("connects");
    other.write_all(b"f").await.expect("it is open");
    let greeting = tokio::time::timeout(Duration::from_secs(20), other.read_u8()).await;
    assert_eq!(greeting.expect("it is served").expect("it is open"), b'!');
}

#[tokio::test]
async fn connections_without_a_protocol_take_no_slot() {
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let routes = Router::new().route("/", any(|| async { "here" }));
    let listener = serve(port, routes, 1, None).expect("a bound socket can be served");
    let mut connections = Vec::new();
    for sent in [&b""[..], b"PRI * HTTP/2.0\r\n", b"GET / HTTP/1.0\r\n\r\n"] {
        let mut io = TcpStream::connect(listener.address).await.expect("connects");
        io.write_all(sent).await.expect("is taken");
        connections.push(io);
    }
    let (mut answer, mut asked) = (String::new(), connections.pop().expect("three"));
    let read = tokio::time::timeout(LIMIT, asked.read_to_string(&mut answer)).await;
    assert!(read.is_ok() && answer.ends_with("here"), "{answer:?}");
    // The request has not waited for the listener to give up on the others.
    for idle in connections {
        let read = std::io::Read::read(&mut idle.into_std().expect("it is open"), &mut [0]);
        assert_eq!(read.map_err(|error| error.kind()), Err(std::io::ErrorKind::WouldBlock));
    }
}

#[tokio::test]
async fn requests_that_outlast_the_drain_are_ended() {
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    let wait_for_ever = any(move || {
        let running = Running::new(&counted);
        async move {
            std::future::pending::<()>().await;
            drop(running);
        }
    });
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, Router::new().fallback(wait_for_ever), 10, None).expect("a bound socket can be served");

    // Neither of the clients goes away by itself.
    let mut http1 = TcpStream::connect(listener.address).await.expect("connects");
    let head = b"GET /wait HTTP/1.1\r\nhost: localhost\r\n\r\n";
    http1.write_all(head).await.expect("asks");
    let http2 = connect(&listener).await;
    let answers = [PUT, GET].map(|path| tokio::spawn(http2.clone().oneshot(post(path))));
    must_run(&count, 3).await;

    assert!(!listener.stop(Duration::from_millis(20)).await, "all still ran");
    must_run(&count, 0).await;
    for answer in answers {
        assert!(answer.await.expect("no panic").is_err(), "the client gets an error");
    }
}

#[tokio::test]
async fn shutdown_waits_only_for_uncancelled_requests() {
    let (count, go_on) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let (counted, released) = (count.clone(), go_on.clone());
    let wait = any(move || {
        let running = Running::new(&counted);
        async move {
            released.cancelled().await;
            drop(running);
        }
    });
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, Router::new().fallback(wait), 1, None).expect("a bound socket can be served");
    let (address, channel) = (listener.address, connect(&listener).await);
    let ask = || [PUT, GET].map(|path| tokio::spawn(channel.clone().oneshot(post(path))));
    let (awaited, given_up) = (ask(), ask());
    must_run(&count, 4).await;
    given_up.iter().for_each(JoinHandle::abort);
    must_run(&count, 2).await;

    let stopped = tokio::spawn(listener.stop(Duration::from_secs(20)));
    while TcpStream::connect(address).await.is_ok() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    go_on.cancel();
    for answer in awaited {
        assert!(answer.await.expect("no panic").expect("a response").status().is_success());
    }
    assert!(stopped.await.expect("no panic"), "nothing was cut off");
}

const SNAPSHOT: &str = "/ferrite_raft.StoreTransport/Snapshot";
const LIMIT: Duration = Duration::from_secs(60);

fn serve_any_path(pools: &Arc<Pools>) -> Listener {
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let routes = Router::new().fallback(any(|| async {}));
    serve_within(pools.clone(), port, routes, 100, None).expect("a bound socket can be served")
}

#[tokio::test]
async fn idle_clients_do_not_keep_peers_out() {
    let pools = Pools::new(1, 2, 4);
    let listener = serve_any_path(&pools);
    let client = connect(&listener).await;
    client.clone().oneshot(post(GET)).await.expect("it has the only slot");
    let mut idle = Vec::new();
    for _ in 0..6 {
        idle.push(connect(&listener).await);
    }
    let dialer = tls::Dialer::plain().for_peer();
    let endpoint = dialer.endpoint(&listener.address.to_string()).expect("an address");
    let peers = [(connect(&listener).await, SNAPSHOT), (dialer.connect_lazy(endpoint), GET)];
    for (peer, path) in &peers {
        // On a loaded machine, the request can miss the grace period.
        let call = async { while peer.clone().oneshot(post(path)).await.is_err() {} };
        tokio::time::timeout(LIMIT, call).await.expect("a peer is served");
    }
    assert_eq!(pools.peers.available_permits(), 0);
    assert!(metrics::EVICTED.get() >= 2);
}

#[tokio::test]
async fn listeners_share_descriptors_and_a_waiting_client_gets_the_next_free_one() {
    let pools = Pools::new(1, 1, 4);
    let (store, pd) = (serve_any_path(&pools), serve_any_path(&pools));
    let first = connect(&store).await;
    first.clone().oneshot(post(GET)).await.expect("it has the only slot");
    let mut waiting = tokio::spawn(connect(&pd).await.oneshot(post(GET)));
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
    assert!(early.is_err(), "no descriptor is free");
    drop(first);
    let response = tokio::time::timeout(LIMIT, waiting).await.expect("the descriptor is free");
    assert!(response.expect("no panic").expect("a response").status().is_success());
}

/// A store's writes complete only when it receives Raft's acknowledgements, which arrive on the other protocol.
#[tokio::test]
async fn running_requests_can_use_the_other_protocol_during_a_shutdown() {
    let (count, acknowledged) = (Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let (counted, signal) = (count.clone(), acknowledged.clone());
    let receive = move |mut connection: Connection| -> BoxFuture<'static, ()> {
        let (running, signal) = (Running::new(&counted), signal.clone());
        Box::pin(async move {
            connection.read_exact(&mut [0; 2]).await.expect("it is open");
            signal.cancel();
            std::future::pending::<()>().await;
            drop(running);
        })
    };
    let counted = count.clone();
    let write = any(move || {
        let running = Running::new(&counted);
        async move {
            acknowledged.cancelled().await;
            drop(running);
        }
    });
    let served = Served {
        extra_protocol: Some(Protocol {
            first_byte: b'f',
            role: Role::Peer,
            serve: Arc::new(receive),
        }),
        ..Router::new().fallback(write).into()
    };
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, served, 10, None).expect("a bound socket can be served");
    let mut peer = TcpStream::connect(listener.address).await.expect("connects");
    peer.write_all(b"f").await.expect("it is open");
    let response = tokio::spawn(connect(&listener).await.oneshot(post(PUT)));
    must_run(&count, 2).await;

    listener.stop.cancel();
    // The runtime has one thread, so the connections see the stop first.
    tokio::task::yield_now().await;
    peer.write_all(b"!").await.expect("it is open");
    assert!(listener.stop(Duration::from_secs(10)).await, "the request did not finish");
    response.await.expect("no panic").expect("a response");
    must_run(&count, 0).await;
}

#[tokio::test]
async fn an_upload_gets_a_receipt_before_it_is_complete() {
    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [
            &(payload.len() as u32).to_be_bytes()[1..],
            &[kind, flags, 0, 0, 0, stream],
            payload,
        ]
        .concat()
    }
    const DATA: u8 = 0;
    const HEADERS: u8 = 1;
    const SETTINGS: u8 = 4;
    const END_HEADERS: u8 = 4;
    let count = Arc::new(AtomicUsize::new(0));
    let counted = count.clone();
    let wait_for_ever = any(async move |_request: axum::extract::Request| {
        let _running = Running::new(&counted);
        std::future::pending::<()>().await;
    });
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, Router::new().fallback(wait_for_ever), 1, None).expect("a bound socket can be served");
    let mut io = TcpStream::connect(listener.address).await.expect("connects");
    // In HPACK: POST, http, the path and the content type.
    let headers = b"\x83\x86\x04\x13/tikvpb.Tikv/RawPut\x0f\x10\x10application/grpc";
    let start = [
        connection::PREFACE,
        &frame(SETTINGS, 0, 0, b""),
        &frame(HEADERS, END_HEADERS, 1, headers),
    ]
    .concat();
    io.write_all(&start).await.expect("it is open");
    must_run(&count, 1).await;

    io.write_all(&frame(DATA, 0, 1, &[7; 16_000])[..15_000])
        .await
        .expect("it is open");
    let mut received = Vec::new();
    while !received.ends_with(receipts::RECEIPT) {
        received.push(io.read_u8().await.expect("a receipt precedes the end of the connection"));
    }
}
