//! The stripes on many threads.

use base::Ts;
use engine::kv::memory;
use txn::command::{LockKey, PessimisticCheck, PessimisticLock, Wait};
use txn::mvcc::ReadOptions;
use txn::{Command, Key, Output};

use super::*;
use crate::call::Call;
use crate::txn::fixture::{Store, commit, put};
use crate::txn::{Result, tests};

const KEYS: [&str; 3] = ["a", "b", "c"];
const CLIENTS: usize = 16;
const INCREMENTS: usize = 30;

/// A store with one counter per region. Each change of its layout gives the regions new ids, and so other stripes.
struct Counters {
    store: Store,
    layout: Mutex<u64>,
}

impl Counters {
    fn region_id(layout: u64, counter: usize) -> u64 {
        1 + layout * KEYS.len() as u64 + counter as u64
    }

    fn change_layout(&self) {
        let mut layout = self.layout.lock();
        *layout += 1;
        let region = |(counter, key): (usize, &str)| {
            let [start, end] = [key.to_owned(), format!("{key}~")].map(|bound| Key::from_user(bound.as_bytes()));
            memory::region(Counters::region_id(*layout, counter), start.encoded(), end.encoded())
        };
        self.store.kv.set_regions(KEYS.into_iter().enumerate().map(region).collect());
    }

    fn call(&self, counter: usize) -> Call {
        Call {
            ctx: memory::context(Counters::region_id(*self.layout.lock(), counter)),
            ..tests::call(Duration::from_secs(60))
        }
    }

    async fn run(&self, counter: usize, command: Command) -> Result<Output> {
        self.store.txn.run(&self.call(counter), command).await
    }

    /// Repeats a command that can fail only because its region has changed.
    async fn must_run(&self, counter: usize, command: Command) {
        while let Err(error) = self.run(counter, command.clone()).await {
            assert!(
                matches!(error, crate::txn::Error::Txn(txn::Error::Region { .. })),
                "{error:?}"
            );
            tokio::task::yield_now().await;
        }
    }

    /// A counter's value is the length of its string.
    async fn read(&self, counter: usize, ts: Ts) -> Result<usize> {
        let call = self.call(counter);
        let found = self
            .store
            .txn
            .get(&call, KEYS[counter].into(), ReadOptions::snapshot(ts))
            .await?;
        Ok(found.map_or(0, |found| found.value.len()))
    }

    /// Returns true if the increment has committed.
    async fn increment(&self, counter: usize, is_pessimistic: bool, one_phase: bool) -> Result<bool> {
        let (key, start_ts) = (KEYS[counter], self.store.timestamp());
        if is_pessimistic {
            self.run(counter, lock(key, start_ts)).await?;
        }
        let prewritten = async {
            let mut prewrite = put(key, "+".repeat(self.read(counter, start_ts).await? + 1), start_ts);
            (prewrite.one_phase, prewrite.secondaries) = (one_phase, Some(Vec::new()));
            if is_pessimistic {
                (prewrite.for_update_ts, prewrite.mutations[0].check) = (start_ts, PessimisticCheck::Locked);
            }
            self.run(counter, Command::Prewrite(prewrite)).await
        };
        match prewritten.await {
            Ok(Output::Prewritten(done)) if done.one_phase_commit_ts.is_some() => Ok(true),
            Ok(Output::Prewritten(done)) if done.min_commit_ts.is_some() => {
                self.must_run(counter, commit(key, start_ts, done.min_commit_ts)).await;
                Ok(true)
            }
            _ => {
                let keys = vec![Key::from_user(key.as_bytes())];
                self.must_run(counter, Command::Rollback { keys, start_ts }).await;
                Ok(false)
            }
        }
    }
}

fn lock(key: &'static str, start_ts: Ts) -> Command {
    Command::PessimisticLock(PessimisticLock {
        keys: vec![LockKey {
            key: Key::from_user(key.as_bytes()),
            should_not_exist: false,
            is_shared: false,
        }],
        primary: key.into(),
        start_ts,
        ttl_ms: 3000,
        for_update_ts: start_ts,
        is_first_lock: true,
        wait: Wait::Millis(50),
        return_values: false,
        check_existence: false,
        lock_only_if_exists: false,
        min_commit_ts: Ts(0),
        allow_conflict: false,
        expiry_time: base::WallTime(0),
        resource_group_tag: Default::default(),
    })
}

/// The budget is so small that most commands are admitted by a step of another stripe.
#[tokio::test(flavor = "multi_thread", worker_threads = 16)]
async fn no_increment_is_lost_while_keys_move_between_stripes() {
    let config = Config {
        commands_max: 3,
        conflict_pause: Duration::from_millis(1),
        ..Config::default()
    };
    let counters = Arc::new(Counters {
        store: Store::start(config).await,
        layout: Mutex::default(),
    });
    counters.change_layout();
    let client = |client: usize| {
        let counters = counters.clone();
        tokio::spawn(async move {
            for round in 0..INCREMENTS {
                let counter = (client + round) % KEYS.len();
                while !matches!(counters.increment(counter, client & 1 == 0, client & 2 == 0).await, Ok(true)) {
                    tokio::task::yield_now().await;
                }
                if round.is_multiple_of(4) {
                    counters.change_layout();
                }
            }
        })
    };
    futures::future::try_join_all((0..CLIENTS).map(client)).await.unwrap();
    for counter in 0..KEYS.len() {
        assert_eq!(
            counters.read(counter, Ts::MAX).await.unwrap(),
            CLIENTS * INCREMENTS / KEYS.len()
        );
    }
    assert!(
        counters
            .store
            .txn
            .shell
            .inspect_all(Scheduler::is_idle)
            .all(|is_idle| is_idle)
    );
}

#[tokio::test]
async fn the_timer_serves_every_stripe() {
    let counters = Counters {
        store: Store::start(Config::default()).await,
        layout: Mutex::default(),
    };
    counters.change_layout();
    let wait = async |counter: usize| {
        counters.must_run(counter, lock(KEYS[counter], Ts(10))).await;
        counters.run(counter, lock(KEYS[counter], Ts(20))).await
    };
    for outcome in futures::future::join_all((0..KEYS.len()).map(wait)).await {
        assert!(
            matches!(outcome, Err(crate::txn::Error::Txn(txn::Error::Locked(_)))),
            "{outcome:?}"
        );
    }
}
