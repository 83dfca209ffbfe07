//! Threads that serve connections, each its own from the first byte to the last: a request wakes no other thread, which for small blobs costs
//! as much as finding them. Work that takes long is done on threads for that in any case.

use std::num::NonZero;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context as _;
use tokio::net::TcpStream;
use tokio::runtime::{Builder, Handle};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::config::ServerConfig;

/// They end with it, and with them what is left of the connections.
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

    /// Has the next thread serve a connection, and waits until that has ended.
    pub(crate) async fn serve<F>(&self, io: TcpStream, serve: impl FnOnce(TcpStream) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let next = self.next.fetch_add(1, Ordering::Relaxed) % self.handles.len();
        let served = self.handles[next].spawn(async move {
            // Each thread has its own list of sockets to watch.
            match io.into_std().and_then(TcpStream::from_std) {
                Ok(io) => serve(io).await,
                Err(error) => tracing::warn!(%error, "failed to move a connection to its thread"),
            }
        });
        let _ended_or_cut_off = served.await;
    }
}
