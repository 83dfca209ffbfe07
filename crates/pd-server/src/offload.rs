//! Keeps PD's heavy work off the network threads, which serve timestamps and carry the messages that renew the leader's lease.
//!
//! A listing of regions, keyspaces or etcd keys can take a second to build and encode, and a thread that does so serves nothing
//! else. So every handler runs on the threads `pd-api`, unless its cost is known to be small and constant.

use std::pin::pin;
use std::sync::LazyLock;

use axum::Router;
use axum::body::{Body, HttpBody as _};
use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use futures::{FutureExt as _, Stream, StreamExt as _};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

/// The RPCs that stay on the network threads: those that timestamps depend on, and the lookups of one region or store.
const LIGHT: [&str; 10] = [
    "/pdpb.PD/Tso",
    "/pdpb.PD/GetMinTS",
    "/pdpb.PD/GetMembers",
    "/pdpb.PD/GetClusterInfo",
    "/pdpb.PD/GetRegion",
    "/pdpb.PD/GetRegionByID",
    "/pdpb.PD/GetStore",
    "/ferrite_clock.Clock/GetJumps",
    "/ferrite_pd.PdPeers/Raft",
    "/grpc.health.v1.Health/Check",
];
/// One long listing leaves a thread for the other requests.
const THREADS: usize = 2;

static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
    let mut builder = Builder::new_multi_thread();
    let built = builder.worker_threads(THREADS).thread_name("pd-api").enable_all().build();
    built.expect("the system allows two more threads")
});

/// Moves the handlers of `routes` to `pd-api`. A streaming RPC must move its own stream.
pub fn layer(routes: Router) -> Router {
    // A later start could fail for lack of file descriptors.
    LazyLock::force(&RUNTIME);
    routes.layer(from_fn(serve))
}

/// Runs a background task on `pd-api`.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    RUNTIME.spawn(task)
}

/// Produces the items on `pd-api`, at most `ahead` before they are read. Dropping the result drops `items`.
pub(crate) fn stream<T: Send + 'static>(items: impl Stream<Item = T> + Send + 'static, ahead: usize) -> impl Stream<Item = T> {
    let (sender, mut receiver) = mpsc::channel(ahead);
    let producer = run(async move {
        let mut items = pin!(items);
        while let Ok(slot) = sender.reserve().await
            && let Some(item) = items.next().await
        {
            slot.send(item);
        }
    });
    futures::stream::poll_fn(move |context| {
        let _owned = &producer;
        receiver.poll_recv(context)
    })
}

/// Starts `work` on `pd-api`. Dropping the result cancels it.
fn run<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> impl Future<Output = T> {
    let (task, result) = work.remote_handle();
    if base::runtime::is_simulated() {
        base::runtime::spawn(task);
    } else {
        RUNTIME.spawn(task);
    }
    result
}

async fn serve(request: Request, next: Next) -> Response {
    if LIGHT.contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let response = run(next.run(request)).await;
    let content_type = response.headers().get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"));
    if is_grpc || response.body().size_hint().exact().is_some() {
        return response;
    }
    // An HTTP listing is formatted while its body is read.
    response.map(|body| Body::from_stream(stream(body.into_data_stream(), 1)))
}

#[cfg(test)]
mod tests {
    use axum::routing::get;
    use tower::ServiceExt as _;

    use super::*;

    async fn thread_name() -> String {
        std::thread::current().name().unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn listings_leave_the_thread_that_serves_timestamps() {
        let streamed = async || Body::from_stream(thread_name().map(Ok::<_, std::io::Error>).into_stream());
        let routes = layer(Router::new().route("/pd/api/v1/regions", get(streamed)).fallback(thread_name));
        let here = thread_name().await;
        for (path, thread) in [
            ("/pdpb.PD/Tso", &*here),
            ("/pdpb.PD/ScanRegions", "pd-api"),
            ("/pd/api/v1/regions", "pd-api"),
        ] {
            let response = routes.clone().oneshot(Request::get(path).body(Body::empty()).unwrap()).await;
            let body = axum::body::to_bytes(response.unwrap().into_body(), 1024).await.unwrap();
            assert_eq!(body, thread, "{path}");
        }
    }

    #[tokio::test]
    async fn a_stream_is_dropped_with_its_reader() {
        let (sender, receiver) = mpsc::channel::<()>(1);
        drop(stream(tokio_stream::wrappers::ReceiverStream::new(receiver), 1));
        let closed = tokio::time::timeout(std::time::Duration::from_secs(20), sender.closed());
        assert!(closed.await.is_ok());
    }
}
