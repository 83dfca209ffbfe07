//! Single-threaded runtimes for connections. A connection stays on one thread, because waking another thread costs as much as
//! looking up a small blob. Slow work still runs on blocking threads.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::ServerConfig;

/// The connection threads. Dropping this stops them and closes their remaining connections.
pub(crate) struct Lanes {
    handles: Vec<Handle>,
    next: AtomicUsize,
    _stop: DropGuard,
}

impl Lanes {
    pub(crate) fn start(config: &ServerConfig) -> anyhow::Result<Lanes> {
        let cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
        let threads = if config.threads > 0 { config.threads } else { cores() };
        let stop = CancellationToken::new();
        let lane = |number| {
            let runtime = Builder::new_current_thread()
                .enable_all()
                .thread_name("cache-work")
                .max_blocking_threads(config.blocking_threads.div_ceil(threads))
                .build()?;
            let (handle, stop) = (runtime.handle().clone(), stop.clone());
            let _detached = base::thread::spawn(&format!("cache-{number}"), move || runtime.block_on(stop.cancelled()));
            Ok(handle)
        };
        let handles = (0..threads).map(lane).collect::<std::io::Result<_>>();
        Ok(Lanes {
            handles: handles.context("start threads for connections")?,
            next: AtomicUsize::new(0),
            _stop: stop.drop_guard(),
        })
    }

    /// Serves a connection on the next thread in round-robin order, and waits until it ends.
    pub(crate) async fn serve<F>(&self, io: TcpStream, serve: impl FnOnce(TcpStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.handles.len();
        let served = self.handles[next].spawn(async move {
            // Register the socket with this thread's reactor.
            match io.into_std().and_then(TcpStream::from_std) {
                Ok(io) => serve(io).await,
                Err(error) => tracing::warn!(%error, "failed to move a connection to its thread"),
            }
        });
        let _result = served.await;
    }
}
