//! Who is silent keeps nobody out, a stop leaves nothing behind, and requests run where they should.

use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::Request;
use axum::routing::any;
use base::MonoTime;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::transport::Endpoint;
use tower::ServiceExt as _;

use super::*;

/// A request that runs, counted as long as it does.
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

async fn must_run(count: &AtomicUsize, wanted: usize) {
    let deadline = MonoTime::now() + Duration::from_secs(20);
    while count.load(Ordering::SeqCst) != wanted {
        assert!(
            MonoTime::now() < deadline,
            "{} run, wanted {wanted}",
            count.load(Ordering::SeqCst)
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn silent_connections_take_no_place() {
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let routes = Router::new().route("/", any(|| async { "here" }));
    let listener = serve(port, routes, 1, None).expect("a bound socket can be served");
    let mut connections = Vec::new();
    for said in [&b""[..], b"PRI * HTTP/2.0\r\n", b"GET / HTTP/1.0\r\n\r\n"] {
        let mut io = TcpStream::connect(listener.address).await.expect("connects");
        io.write_all(said).await.expect("is taken");
        connections.push(io);
    }
    let (mut answer, mut asked) = (String::new(), connections.pop().expect("three"));
    let read = tokio::time::timeout(Duration::from_secs(5), asked.read_to_string(&mut answer)).await;
    assert!(read.is_ok() && answer.ends_with("here"), "{answer:?}");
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
    let listener = serve(port, Router::new().route("/wait", wait_for_ever), 10, None).expect("a bound socket can be served");

    // Neither of the clients goes away by itself.
    let mut http1 = TcpStream::connect(listener.address).await.expect("connects");
    let head = b"GET /wait HTTP/1.1\r\nhost: localhost\r\n\r\n";
    http1.write_all(head).await.expect("asks");
    let http2 = Endpoint::from_shared(format!("http://{}", listener.address)).expect("an address");
    let http2 = http2.connect().await.expect("connects");
    let request = Request::post("/wait").body(tonic::body::Body::empty()).expect("a request");
    let answer = tokio::spawn(http2.clone().oneshot(request));
    must_run(&count, 2).await;

    assert!(!listener.stop(Duration::from_millis(20)).await, "both still ran");
    must_run(&count, 0).await;
    assert!(answer.await.expect("no panic").is_err(), "the client is told");
}

/// Which rests on the order in which hyper asks for answers and starts them.
#[tokio::test]
async fn raw_writes_share_the_task_of_their_connection_and_nothing_else_does() {
    const PATHS: [&str; 2] = ["/tikvpb.Tikv/RawPut", "/tikvpb.Tikv/RawGet"];
    let tell_task = any(|| async { [("task", tokio::task::id().to_string())] });
    let port = bind(([127, 0, 0, 1], 0).into(), "--addr").expect("a free port");
    let listener = serve(port, Router::new().fallback(tell_task), 1, None).expect("a bound socket can be served");
    let channel = Endpoint::from_shared(format!("http://{}", listener.address)).expect("an address");
    let channel = channel.connect().await.expect("connects");
    let task_of = async |path| {
        let request = Request::post(path).body(tonic::body::Body::empty()).expect("a request");
        channel.clone().oneshot(request).await.expect("is answered").headers()["task"].clone()
    };

    let tasks = futures::future::join_all(PATHS.into_iter().cycle().take(20).map(task_of)).await;
    let sharing = |task| tasks.iter().filter(|&other| other == task).count();
    assert_eq!(tasks.iter().map(sharing).collect::<Vec<_>>(), [10, 1].repeat(10));
}
