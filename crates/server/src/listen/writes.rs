//! Where the requests of one connection run: raw writes in the connection's own task, all others in a task each.
//!
//! A task that has an answer wakes the connection's, which tokio runs next: each answer leaves by a system call and a packet of its own. Raw
//! writes do little but wait for a raft entry, and end together with it; here all their answers are ready before the connection sends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use axum::http::Request;
use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::again;

/// RPCs that read nothing: others would hold up the connection while the disk works.
const WRITES: [&str; 2] = ["/tikvpb.Tikv/RawPut", "/tikvpb.Tikv/RawDelete"];

/// For one connection.
pub(super) fn pair() -> (Starter, Writes) {
    let shared = Arc::new(Shared::default());
    let running = FuturesUnordered::new();
    (Starter(shared.clone()), Writes { shared, running })
}

/// Only the connection's task uses it.
#[derive(Default)]
struct Shared {
    next_is_write: AtomicBool,
    begun: Mutex<Vec<BoxFuture<'static, ()>>>,
}

/// Starts requests for hyper.
#[derive(Clone)]
pub(super) struct Starter(Arc<Shared>);

impl Starter {
    /// Tells what is started next: hyper asks for an answer's future, and starts it before it asks again.
    pub fn announce<B>(&self, request: &Request<B>) {
        // To inflate one may take long.
        let is_write = WRITES.contains(&request.uri().path()) && !request.headers().contains_key("grpc-encoding");
        self.0.next_is_write.store(is_write, Ordering::Relaxed);
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Starter {
    fn execute(&self, request: F) {
        match self.0.next_is_write.swap(false, Ordering::Relaxed) {
            true => self.0.begun.lock().push(Box::pin(request)),
            false => drop(tokio::spawn(again::at_once(request))),
        }
    }
}

/// The writes that run in a connection's task, and end with it.
pub(super) struct Writes {
    shared: Arc<Shared>,
    running: FuturesUnordered<BoxFuture<'static, ()>>,
}

impl Writes {
    /// Polls the writes, then the connection, which sends their answers, then the writes that it brought.
    pub fn poll_with<T>(&mut self, cx: &mut Context<'_>, connection: impl FnOnce(&mut Context<'_>) -> Poll<T>) -> Poll<T> {
        self.advance(cx);
        let ended = connection(cx);
        self.running.extend(self.shared.begun.lock().drain(..));
        self.advance(cx);
        ended
    }

    fn advance(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some(())) = self.running.poll_next_unpin(cx) {}
    }
}
