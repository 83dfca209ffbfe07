use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use base::{ClusterId, RegionId, StoreId, TimeSpan};
use engine::MemEngine;
use raftstore::log::ledger::Ledger;
use raftstore::log::{EngineLog, LogConfig};
use raftstore::peer::{Report, SplitWanted};
use raftstore::shell::{Parts, Reporter};
use raftstore::snapshot::{FileSnapshots, Key};
use raftstore::{RaftMessage, Transport, store};
use test_pd::TestPd;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use super::*;
use crate::pd_client::StorePd;

const STORE: StoreId = StoreId(1);
const POLL_PAUSE: Duration = Duration::from_millis(10);

/// Holds the Raft thread that reports a new leader, until the semaphore is closed.
struct Trap {
    exit: Semaphore,
    is_entered: AtomicBool,
}

impl Reporter for Trap {
    fn report(&self, _: Report) {
        self.is_entered.store(true, Ordering::SeqCst);
        let _closed = futures::executor::block_on(self.exit.acquire());
    }
    fn split_wanted(&self, _: SplitWanted) {}
    fn forget(&self, _: RegionId) {}
    fn ask_membership(&self, _: RaftMessage) {}
}

struct Alone;

impl Transport for Alone {
    fn send(&self, _: Vec<RaftMessage>) {}
    fn send_snapshot(&self, _: RaftMessage, _: Key, _: bool, _: Box<dyn FnOnce(bool) + Send>) {}
    fn cancel_snapshots(&self, _: StoreId) {}
}

fn start_store(dir: &Path, pd: &TestPd, reporter: Arc<Trap>) -> StoreHeartbeat {
    let log = EngineLog::open(&dir.join("log"), &LogConfig::default(), Box::new(|error| panic!("{error}")));
    let (engine, log) = (Arc::new(MemEngine::new()), Arc::new(log.unwrap()));
    store::write_ident(&*engine, ClusterId(7), STORE).unwrap();
    store::write_regions(&*engine, &*log, STORE, &[test_pd::region(10, b"", b"", 1)]).unwrap();
    let raft = RaftStore::start(Parts {
        garbage: raftstore::data::digest::NO_GARBAGE,
        store: STORE,
        cluster: ClusterId(7),
        config: raftstore::Config {
            tick: TimeSpan::millis(20),
            lease: TimeSpan::millis(100),
            ..Default::default()
        },
        entry_memory: ByteSize::mib(16),
        engine,
        log: log.clone(),
        snapshots: Arc::new(FileSnapshots::open(&dir.join("snap")).unwrap()),
        staging: Arc::<engine::staging::MemStaging>::default(),
        space: Default::default(),
        transport: Arc::new(Alone),
        reporter,
        answer: Box::new(|answer| answer()),
        seed: 1,
        fatal: Box::new(|error| panic!("{error}")),
    });
    StoreHeartbeat {
        link: Arc::new(StorePd::local(pd.pd.handle().clone(), Arc::new(|_| {}))),
        raft: raft.unwrap(),
        disk: Disk::new(dir),
        capacity: ByteSize(0),
        reserve: ByteSize(0),
        started: WallTime::now(),
        marks: Marks::start(log, Ledger(Default::default())).unwrap(),
        timings: Timings::SHORT,
        limits: watch::Sender::default(),
    }
}

async fn holds_within(limit: Duration, condition: impl AsyncFn() -> bool) -> bool {
    let wait = async {
        while !condition().await {
            sleep(POLL_PAUSE).await;
        }
    };
    timeout(limit, wait).await.is_ok()
}

#[tokio::test]
async fn pd_gets_no_heartbeat_while_a_raft_thread_is_stuck() {
    const PATIENCE: Duration = Duration::from_secs(60);
    let (dir, pd, trap) = (
        tempfile::tempdir().unwrap(),
        TestPd::start().await,
        Arc::new(Trap {
            exit: Semaphore::new(0),
            is_entered: AtomicBool::new(false),
        }),
    );
    test_pd::must_bootstrap(&mut pd.client().await).await;
    let has_heard = async || {
        let reply = test_pd::ask_pd(pd.pd.handle(), pd::ClusterRequest::Store(STORE)).await;
        matches!(reply, Ok(pd::Reply::Store(view)) if view.stats.is_some())
    };
    let heartbeat = start_store(dir.path(), &pd, trap.clone());
    let raft = heartbeat.raft.clone();
    assert!(holds_within(PATIENCE, async || trap.is_entered.load(Ordering::SeqCst) && raft.is_stuck()).await);

    let task = tokio::spawn(heartbeat.run());
    let was_heard_while_stuck = holds_within(CHECK_INTERVAL / 2, &has_heard).await;
    trap.exit.close();
    assert!(!was_heard_while_stuck);
    assert!(holds_within(PATIENCE, &has_heard).await);
    task.abort();
    raft.stop().unwrap();
}
