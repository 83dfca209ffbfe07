//! Clients that continuously request timestamps and write keys. Any failed request fails the test.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base::MonoTime;
use client::RawClient;
use test_cluster::TIMEOUT;
use tokio::task::JoinHandle;

/// The statistics of one kind of client.
#[derive(Clone, Copy, Debug, Default)]
pub struct Done {
    pub count: u64,
    /// The longest gap between two responses.
    pub longest: Duration,
}

impl Done {
    fn and(self, other: Done) -> Done {
        Done {
            count: self.count + other.count,
            longest: self.longest.max(other.longest),
        }
    }
}

/// The running clients.
pub struct Load {
    shared: Arc<Shared>,
    timestamps: Vec<JoinHandle<Done>>,
    writes: Vec<JoinHandle<Done>>,
}

#[derive(Default)]
struct Shared {
    stop: AtomicBool,
    /// The largest timestamp that any client has received.
    largest: AtomicU64,
    given: AtomicU64,
    written: AtomicU64,
}

impl Load {
    pub fn start(client: &RawClient) -> Load {
        let shared = Arc::<Shared>::default();
        let ask = |_| tokio::spawn(ask(client.clone(), shared.clone()));
        let write = |writer| tokio::spawn(write(client.clone(), shared.clone(), writer));
        Load {
            timestamps: (0..2).map(ask).collect(),
            writes: (0..2).map(write).collect(),
            shared,
        }
    }

    /// Waits until `more` further timestamps and writes have completed.
    pub async fn must_make_progress(&self, more: u64) {
        let now = || {
            (
                self.shared.given.load(Ordering::SeqCst),
                self.shared.written.load(Ordering::SeqCst),
            )
        };
        let (given, written) = now();
        let deadline = MonoTime::now() + TIMEOUT;
        while now().0 < given + more || now().1 < written + more {
            let ended = self.timestamps.iter().chain(&self.writes).any(JoinHandle::is_finished);
            assert!(!ended, "a client failed");
            assert!(MonoTime::now() < deadline, "clients are stuck at {:?}", now());
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the clients, and returns the statistics of timestamps and of writes.
    pub async fn stop(self) -> (Done, Done) {
        self.shared.stop.store(true, Ordering::SeqCst);
        let mut done = [Done::default(); 2];
        for (kind, tasks) in [self.timestamps, self.writes].into_iter().enumerate() {
            for task in tasks {
                done[kind] = done[kind].and(task.await.expect("no client failed"));
            }
        }
        (done[0], done[1])
    }
}

/// Tracks the gaps between consecutive responses.
struct Gaps {
    last: MonoTime,
    done: Done,
}

impl Gaps {
    fn new() -> Gaps {
        Gaps {
            last: MonoTime::now(),
            done: Done::default(),
        }
    }

    fn answer(&mut self) {
        let now = MonoTime::now();
        self.done.count += 1;
        self.done.longest = self.done.longest.max(now.since(self.last));
        self.last = now;
    }
}

async fn ask(client: RawClient, shared: Arc<Shared>) -> Done {
    let mut gaps = Gaps::new();
    while !shared.stop.load(Ordering::SeqCst) {
        let before = shared.largest.load(Ordering::SeqCst);
        let ts = client.pd().timestamp().await.expect("a timestamp").0;
        assert!(ts > before, "timestamp {ts} was given after {before}");
        shared.largest.fetch_max(ts, Ordering::SeqCst);
        shared.given.fetch_add(1, Ordering::SeqCst);
        gaps.answer();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    gaps.done
}

async fn write(client: RawClient, shared: Arc<Shared>, writer: usize) -> Done {
    let mut gaps = Gaps::new();
    while !shared.stop.load(Ordering::SeqCst) {
        let (key, value) = (format!("{writer}-{}", gaps.done.count % 100), format!("{}", gaps.done.count));
        client.put(key.clone(), value.clone()).await.expect("a write");
        assert_eq!(client.get(key).await.expect("a read").as_deref(), Some(value.as_bytes()));
        shared.written.fetch_add(1, Ordering::SeqCst);
        gaps.answer();
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    gaps.done
}
