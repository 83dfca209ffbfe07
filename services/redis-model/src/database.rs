//! The public interface: a [`Database`] for each pool, and a [`Handle`] for each thread that uses it.

mod blocking;
mod steps;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;

pub use self::steps::{Executed, Step};
use crate::command::{Command, Keys};
use crate::context::{Abort, Context, Failure, Outcome, Watch};
use crate::executor::{Access, Executor, JobKey};
use crate::layout::Layout;
use crate::pubsub::keyspace::{Refresher, Setting};
use crate::pubsub::rollback::Beats;
use crate::script::{self, Scripts};
use crate::storage::Storage;
use crate::storage::cluster::{Clients, Cluster};
use crate::storage::memory::Memory;
use crate::sweeper::Sweeper;
use crate::value::Kind;
use crate::{Change, Error, Item, Reply};

/// The settings of a [`Database`].
#[derive(Clone, Debug)]
pub struct Options {
    /// The addresses of the cluster's PD members.
    pub endpoints: Vec<String>,
    /// The keyspace, the TLS settings, and the deadline of each request to the cluster.
    pub client: client::ClientOptions,
    /// The start of every record's key. Databases with the same prefix share their data.
    pub prefix: Bytes,
    /// The most data in the reply to one command, script or `EXEC`. Default 512 MiB.
    pub reply_bytes_max: usize,
    pub scripts: script::Limits,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            endpoints: Vec::new(),
            client: client::ClientOptions::default(),
            prefix: Bytes::new(),
            reply_bytes_max: 512 << 20,
            scripts: script::Limits::default(),
        }
    }
}

/// What a [`Database`] has done since it was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Commands that ran in transactions. Those of an `EXEC` count, and those of a script do not.
    pub commands: u64,
    /// Transactions that wrote keys.
    pub commits: u64,
    /// Attempts that were repeated because of another transaction.
    pub conflicts: u64,
    /// Keys that were deleted because they had expired.
    pub expired_keys: u64,
    /// Element records of dropped collections that were deleted.
    pub reclaimed_records: u64,
    /// Blocking commands that are waiting now.
    pub blocked: u64,
    /// How far this machine's clock is ahead of the cluster's.
    pub clock_skew_ms: i64,
}

#[derive(Default)]
pub(crate) struct Counters {
    pub commands: AtomicU64,
    pub commits: AtomicU64,
    pub conflicts: AtomicU64,
    pub expired_keys: AtomicU64,
    pub reclaimed_records: AtomicU64,
}

/// What the threads of a database share.
pub(crate) struct Shared {
    pub layout: Layout,
    pub storage: Box<dyn Storage>,
    pub executor: Executor,
    pub scripts: Arc<Scripts>,
    pub reply_bytes_max: usize,
    /// The deadline of each request to the cluster.
    pub timeout: Duration,
    pub counters: Counters,
    pub keyspace_events: Setting,
    pub beats: Beats,
}

/// The Redis data under one prefix of a cluster. It connects on first use. Its threads stop when the last clone is dropped.
#[derive(Clone)]
pub struct Database(Arc<Owner>);

struct Owner {
    shared: Arc<Shared>,
    /// `None` if the data is in memory.
    cluster: Option<(Vec<String>, client::ClientOptions)>,
    sweeper: Sweeper,
    refresher: Refresher,
}

/// One thread's access to a [`Database`]. It has its own connections, on the runtime that first uses it, so that a simple read
/// does not pass through another thread.
pub struct Handle {
    database: Database,
    clients: Option<Clients>,
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.sweeper.stop();
        self.refresher.stop();
        self.shared.executor.close();
    }
}

impl Database {
    pub fn open(options: Options) -> io::Result<Database> {
        let cluster = Cluster::new(Clients::new(options.endpoints.clone(), options.client.clone()))?;
        let address = (options.endpoints.clone(), options.client.clone());
        Database::start(options, Box::new(cluster), Some(address))
    }

    /// Opens an empty database that keeps its data in memory and never frees it. It is meant for tests.
    pub fn in_memory(options: Options) -> io::Result<Database> {
        Database::start(options, Box::new(Memory::default()), None)
    }

    pub(crate) fn start(
        options: Options,
        storage: Box<dyn Storage>,
        cluster: Option<(Vec<String>, client::ClientOptions)>,
    ) -> io::Result<Database> {
        let shared = Arc::new(Shared {
            layout: Layout::new(options.prefix),
            storage,
            executor: Executor::new(options.client.deadline),
            scripts: Arc::new(Scripts::new(options.scripts)),
            reply_bytes_max: options.reply_bytes_max,
            timeout: options.client.deadline,
            counters: Counters::default(),
            keyspace_events: Setting::default(),
            beats: Beats::default(),
        });
        let owner = Owner {
            sweeper: Sweeper::start(Arc::clone(&shared)),
            refresher: Refresher::start(Arc::clone(&shared)),
            shared,
            cluster,
        };
        Executor::start(&owner.shared)?;
        Ok(Database(Arc::new(owner)))
    }

    pub fn handle(&self) -> Handle {
        Handle {
            database: self.clone(),
            clients: self
                .0
                .cluster
                .clone()
                .map(|(endpoints, options)| Clients::new(endpoints, options)),
        }
    }

    pub fn stats(&self) -> Stats {
        let counters = &self.shared().counters;
        let read = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Stats {
            commands: read(&counters.commands),
            commits: read(&counters.commits),
            conflicts: read(&counters.conflicts),
            expired_keys: read(&counters.expired_keys),
            reclaimed_records: read(&counters.reclaimed_records),
            blocked: self.shared().executor.blocked() as u64,
            clock_skew_ms: self.shared().storage.clock().skew_ms(),
        }
    }

    /// Returns the Unix milliseconds by which keys expire. Until the cluster has been reached, they are this machine's.
    pub fn now_ms(&self) -> u64 {
        self.shared().now_ms()
    }

    pub(crate) fn shared(&self) -> &Shared {
        &self.0.shared
    }

    #[cfg(test)]
    pub(crate) fn stop_sweeper(&self) {
        self.0.sweeper.stop();
        self.0.refresher.stop();
    }
}

impl Shared {
    /// Returns the cluster's time in Unix milliseconds.
    pub fn now_ms(&self) -> u64 {
        self.storage.clock().now_ms()
    }

    pub fn job_key(&self, db: u8, name: &Bytes, access: Access) -> JobKey {
        JobKey {
            head: self.layout.head(db, name),
            name: name.clone(),
            access,
        }
    }
}

impl Handle {
    pub fn database(&self) -> &Database {
        &self.database
    }

    /// Like [`Database::now_ms`], but reaches the cluster first if that has not happened yet.
    pub async fn now_ms(&self) -> Result<u64, Error> {
        let shared = self.shared();
        if shared.storage.clock().is_set() {
            return Ok(shared.now_ms());
        }
        shared.executor.call(Vec::new(), |cx| Ok(cx.now_ms())).await
    }

    /// Checks that PD answers, and so does the store that has the database's first keys.
    pub async fn probe(&self) -> Result<(), Error> {
        let Some(clients) = &self.clients else { return Ok(()) };
        clients
            .probe(self.shared().layout.head(0, &[]))
            .await
            .map_err(Abort::into_error)
    }

    /// Returns true if the effect or the reply of `command` can depend on who is subscribed.
    pub fn uses_subscriptions(&self, command: &Command) -> bool {
        let spec = command.spec();
        let may_publish = || matches!(spec.keys, Keys::Channel | Keys::Script) || self.shared().keyspace_events.may_be_on();
        spec.name == "pubsub" || (spec.is_write() && may_publish())
    }

    /// Repeats [`Handle::execute_some`] until all steps have run, and returns a reply for each. If a transaction other than the
    /// first fails, its error is the reply of all remaining steps.
    pub async fn execute(&self, steps: Vec<Step>) -> Result<Vec<Reply>, Error> {
        let count = steps.len();
        let Executed { mut replies, mut rest } = self.execute_some(steps).await?;
        while !rest.is_empty() {
            match self.execute_some(std::mem::take(&mut rest)).await {
                Ok(done) => {
                    replies.extend(done.replies);
                    rest = done.rest;
                }
                Err(error) => replies.resize(count, Reply::error(error.to_string())),
            }
        }
        Ok(replies)
    }

    /// Runs `steps` in order and in one transaction. It ends early, after at least one step, if the writes and replies reach
    /// 16 MiB. Blocking commands do not block.
    ///
    /// The steps run even if the future is dropped after its first poll.
    pub async fn execute_some(&self, steps: Vec<Step>) -> Result<Executed, Error> {
        if let [Step::Command(command)] = &steps[..] {
            let only = |reply| Executed {
                replies: vec![reply],
                rest: Vec::new(),
            };
            if command.runs_alone() {
                return Box::pin(self.flush(command)).await.map(only);
            }
            if let Some(name) = command.single_read_key()
                && let Some(reply) = self.read_head(command.db, name, |cx| cx.call_for_client(command)).await?
            {
                return Ok(only(reply));
            }
        }
        steps::submit(self.shared(), steps).await
    }

    /// Runs a blocking command, and waits until it finds something or its timeout passes. Clients of one database are served in
    /// the order of their arrival.
    ///
    /// When `cancel` completes, the command stops as if it had timed out, unless a pop is being committed; then that is returned.
    /// Dropping the future also stops the command, but can lose such a pop.
    pub async fn execute_blocking(&self, command: Command, cancel: impl Future<Output = ()>) -> Result<Reply, Error> {
        blocking::execute(self.shared(), command, cancel).await
    }

    /// Returns a token for each key, with which [`Step::Exec`] detects any later change of it.
    pub async fn watch(&self, db: u8, names: Vec<Bytes>) -> Result<Vec<Watch>, Error> {
        let keys = self.job_keys(db, &names, Access::Write);
        let watch = move |cx: &mut Context<'_>| cx.in_db(db, |cx| names.iter().map(|name| cx.watch(name)).collect());
        self.shared().executor.call(keys, watch).await
    }

    /// Reads strings of database 0 from one snapshot.
    pub async fn read_items(&self, names: Vec<Bytes>) -> Result<Vec<Option<Item>>, Error> {
        let limit = self.shared().reply_bytes_max;
        let read = move |cx: &mut Context<'_>, names: &[Bytes]| {
            let mut bytes = 0u64;
            for name in names {
                bytes += cx
                    .get(name)?
                    .filter(|value| value.kind == Kind::String)
                    .map_or(0, |value| value.len);
            }
            if bytes > limit as u64 {
                return Ok(Err(Error::ReplyTooLarge(limit)));
            }
            names.iter().map(|name| cx.item(name)).collect::<Outcome<_>>().map(Ok)
        };
        if let [name] = &names[..]
            && let Some(items) = self.read_head(0, name, |cx| read(cx, &names)).await?
        {
            return items;
        }
        let keys = self.job_keys(0, &names, Access::Read);
        self.shared().executor.call(keys, move |cx| read(cx, &names)).await?
    }

    /// Changes a string of database 0 atomically. `plan` gets the item and Unix milliseconds, and runs again after a conflict.
    pub async fn update_item<T: Send + 'static>(
        &self,
        name: Bytes,
        plan: impl Fn(Option<&Item>, u64) -> (T, Change) + Send + 'static,
    ) -> Result<T, Error> {
        let keys = vec![self.shared().job_key(0, &name, Access::Write)];
        let update = move |cx: &mut Context<'_>| {
            let (result, change) = plan(cx.item(&name)?.as_ref(), cx.now_ms());
            cx.change_item(&name, change).map(|()| result)
        };
        self.shared().executor.call(keys, update).await
    }

    /// Runs `read` on the latest head of one key, without a transaction. Returns `None` if that is not enough.
    async fn read_head<T>(
        &self,
        db: u8,
        name: &Bytes,
        read: impl FnOnce(&mut Context<'_>) -> Outcome<T>,
    ) -> Result<Option<T>, Error> {
        let shared = self.shared();
        let (Some(clients), true) = (&self.clients, shared.storage.clock().is_set()) else {
            return Ok(None);
        };
        let head = shared.layout.head(db, name);
        let stored = match clients.latest(head.clone()).await {
            Ok(stored) => stored,
            Err(Abort::Failed(error)) => return Err(error),
            Err(_) => return Ok(None),
        };
        let mut cx = Context::new(shared, None);
        cx.insert_slot(head, name.clone(), stored);
        Ok(read(&mut cx).ok())
    }

    /// Runs `FLUSHDB` or `FLUSHALL` in as many transactions as it needs.
    async fn flush(&self, command: &Command) -> Result<Reply, Error> {
        let shared = self.shared();
        let databases = match crate::commands::flushed_databases(command.db, command.args()) {
            Ok(databases) => databases,
            Err(Failure::Reply(text)) => return Ok(Reply::Error(text)),
            Err(failure) => return Err(failure.into_abort().into_error()),
        };
        for db in databases {
            let mut span = shared.layout.heads(db, &[]);
            while !span.is_empty() {
                let flush_page = move |cx: &mut Context<'_>| {
                    let mut rest = span.clone();
                    cx.in_db(db, |cx| cx.flush_page(&mut rest)).map(|()| rest)
                };
                span = shared.executor.call(Vec::new(), flush_page).await?;
            }
        }
        Ok(Reply::OK)
    }

    fn job_keys(&self, db: u8, names: &[Bytes], access: Access) -> Vec<JobKey> {
        names.iter().map(|name| self.shared().job_key(db, name, access)).collect()
    }

    fn shared(&self) -> &Shared {
        self.database.shared()
    }
}
