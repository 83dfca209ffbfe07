//! Runs the requests of one connection in order.
//!
//! Everything that a client has pipelined goes to the database in one call, and commits in one transaction unless it writes or
//! reads much. A request that waits for something else, such as a blocking command or `WATCH`, ends such a batch and runs alone.
//!
//! memcached requests, and Redis commands on raw records, run one at a time, except that consecutive reads share a batch.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redis_model::{Command, Handle, Protocol, Reply, Step};

use super::store::Layout;
use super::{Error, Item, Store, SubscriptionRequest, Subscriptions, Watches, blocking, memcached, raw};
use crate::mailbox::Mailbox;
use crate::memcached::scan::Expected;
use crate::registry::Wait;

/// The name of the setting for keyspace notifications.
pub(crate) const KEYSPACE_EVENTS: &str = "notify-keyspace-events";

/// The requests in one transaction, and the bytes of their arguments. A larger request runs alone.
const BATCH_STEPS_MAX: usize = 1024;
const BATCH_BYTES_MAX: usize = 4 << 20;
/// Keys in a batch of reads.
const BATCH_KEYS_MAX: usize = 256;

thread_local! {
    static BUSY_TASKS: Cell<usize> = const { Cell::new(0) };
}

/// A parsed request.
pub(crate) enum Work {
    Command(Command),
    Exec {
        commands: Vec<Command>,
        watches: Option<Rc<Watches>>,
        protocol: Protocol,
    },
    Watch {
        db: u8,
        keys: Vec<Bytes>,
        into: Rc<Watches>,
    },
    /// A command that waits until it finds something or `wait` is ended.
    Block {
        command: Command,
        wait: Arc<Wait>,
    },
    /// `CONFIG GET` of [`KEYSPACE_EVENTS`], with the other settings that it matches.
    GetKeyspaceEvents {
        others: Vec<(Reply, Reply)>,
        protocol: Protocol,
    },
    SetKeyspaceEvents(Bytes),
    Subscribe(Rc<Subscriptions>, SubscriptionRequest),
    /// A `PING` with its message, behind a change of subscriptions on which its reply depends.
    Ping(Rc<Subscriptions>, Option<Bytes>, Protocol),
    /// What a [`Work::Command`] becomes if the pool stores raw records.
    Raw(Arc<raw::Call>),
    Memcached(Arc<memcached::Call>),
}

/// A queued request.
pub(crate) struct Job {
    /// The store at the time of the request. A reload can replace it for later requests.
    store: Rc<Store>,
    work: Work,
    slot: Slot,
}

/// Where a reply goes.
#[derive(Clone, Copy)]
pub(crate) struct Slot {
    /// The reply's place in the mailbox.
    pub number: u64,
    pub expected: Expected,
}

/// The request queue of one connection. The pool's `pipeline-max` limits its length.
#[derive(Clone, Default)]
pub struct Lane(Rc<Queue>);

#[derive(Default)]
struct Queue {
    jobs: RefCell<VecDeque<Job>>,
    is_running: Cell<bool>,
}

/// Counts a task that must finish before its thread stops, even if its client is gone.
pub(super) struct Busy(());

impl Busy {
    pub fn new() -> Busy {
        BUSY_TASKS.set(BUSY_TASKS.get() + 1);
        Busy(())
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        BUSY_TASKS.set(BUSY_TASKS.get() - 1);
    }
}

/// Waits until this thread has no unfinished work for Ferrite pools.
pub async fn drained() {
    while BUSY_TASKS.get() > 0 {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

impl Work {
    /// Returns the commands of a request that can share a transaction with others.
    fn batchable(&self) -> Option<&[Command]> {
        match self {
            Work::Command(command) if !command.runs_alone() => Some(std::slice::from_ref(command)),
            Work::Exec { commands, .. } => Some(commands),
            _ => None,
        }
    }

    /// Returns the keys of a request that only reads items.
    fn read_keys(&self) -> Option<&[Bytes]> {
        match self {
            Work::Raw(call) => call.read_keys(),
            Work::Memcached(call) => call.read_keys(),
            _ => None,
        }
    }

    /// Computes the reply of a read from the items of its [`Work::read_keys`].
    fn read_reply(&self, items: &[Option<Item>], now: u64) -> Result<Vec<u8>, Error> {
        match self {
            Work::Raw(call) => call.read_reply(items, now),
            Work::Memcached(call) => Ok(call.read_reply(items, now)),
            _ => unreachable!("other requests have no read keys"),
        }
    }
}

impl Job {
    pub fn new(store: &Rc<Store>, work: Work, slot: Slot) -> Job {
        let store = Rc::clone(store);
        Job { store, work, slot }
    }

    fn uses_subscriptions(&self, handle: &Handle) -> bool {
        let commands = match &self.work {
            Work::Block { command, .. } => std::slice::from_ref(command),
            work => work.batchable().unwrap_or_default(),
        };
        commands.iter().any(|command| handle.uses_subscriptions(command))
    }
}

impl Slot {
    fn deliver(self, mailbox: &Mailbox, result: Result<&[u8], &Error>) {
        match result {
            Ok(reply) => self.expected.deliver(mailbox, self.number, 0, reply),
            Err(error) => {
                mailbox.has_committed.set(false);
                mailbox.deliver(self.number, 0, &self.expected.error(&error.to_string()));
            }
        }
    }
}

impl Lane {
    pub(crate) fn push(&self, mailbox: &Rc<Mailbox>, job: Job) {
        self.0.jobs.borrow_mut().push_back(job);
        if !self.0.is_running.replace(true) {
            tokio::task::spawn_local(self.clone().run(Rc::clone(mailbox), Busy::new()));
        }
    }

    async fn run(self, mailbox: Rc<Mailbox>, _busy: Busy) {
        while let Some(store) = self.next_store() {
            if self.run_next(&store, &mailbox).await.is_err_and(|error| error.is_transient()) {
                // A queued write must not take effect without the failed one before it. Each queued request would also wait for
                // its own timeout in turn.
                for job in self.take_while(&store, |_| true) {
                    job.slot.deliver(&mailbox, Err(&Error::Skipped));
                }
            }
        }
        self.0.is_running.set(false);
    }

    fn next_store(&self) -> Option<Rc<Store>> {
        self.0.jobs.borrow().front().map(|job| Rc::clone(&job.store))
    }

    fn pop(&self) -> Job {
        self.0
            .jobs
            .borrow_mut()
            .pop_front()
            .expect("only the lane's task removes jobs")
    }

    /// Counts the leading jobs for `store` that `accepts`.
    fn count_while(&self, store: &Rc<Store>, mut accepts: impl FnMut(&Work) -> bool) -> usize {
        let jobs = self.0.jobs.borrow();
        jobs.iter()
            .take_while(|job| Rc::ptr_eq(&job.store, store) && accepts(&job.work))
            .count()
    }

    fn take_while(&self, store: &Rc<Store>, accepts: impl FnMut(&Work) -> bool) -> Vec<Job> {
        let count = self.count_while(store, accepts);
        self.0.jobs.borrow_mut().drain(..count).collect()
    }

    /// Runs and answers the next job, or several. The error has been delivered.
    async fn run_next(&self, store: &Rc<Store>, mailbox: &Rc<Mailbox>) -> Result<(), Error> {
        let layout = store.layout().await;
        let layout = layout.inspect_err(|error| self.pop().slot.deliver(mailbox, Err(error)))?;
        match layout {
            Layout::Database(handle, _) => {
                let (mut steps, mut bytes) = (0, 0);
                let batch = self.take_while(store, |work| {
                    let Some(commands) = work.batchable() else { return false };
                    steps += commands.len();
                    bytes += commands.iter().flat_map(Command::args).map(Bytes::len).sum::<usize>();
                    steps == commands.len() || (steps <= BATCH_STEPS_MAX && bytes <= BATCH_BYTES_MAX)
                });
                if !batch.is_empty() {
                    self.wait_for_subscriptions(handle, &batch, mailbox).await?;
                    return run_batch(handle, batch, mailbox).await;
                }
            }
            Layout::Raw(_) => self.convert_to_raw(store),
        }
        // The future is boxed, because its size would otherwise add to the cost of every request.
        Box::pin(self.run_unbatched(store, layout, mailbox)).await
    }

    /// Waits until `jobs` cannot overtake a change of subscriptions. The error has been delivered.
    async fn wait_for_subscriptions(&self, handle: &Handle, jobs: &[Job], mailbox: &Mailbox) -> Result<(), Error> {
        let Some(Job { store, .. }) = jobs.iter().find(|job| job.uses_subscriptions(handle)) else {
            return Ok(());
        };
        let wait = async {
            store.backend.pending.read_sockets().await;
            let queued = self.0.jobs.borrow().iter().find_map(|job| match &job.work {
                Work::Subscribe(_, request) if Rc::ptr_eq(&job.store, store) => Some(Rc::clone(&request.ticket)),
                _ => None,
            });
            store.backend.pending.wait_for_earlier(queued.as_deref()).await;
        };
        // Boxed, so that it does not enlarge the future of every request.
        let waited = Box::pin(tokio::time::timeout(store.backend.settings.timeout, wait)).await;
        waited
            .map_err(|_| {
                Error::from(redis_model::Error::Unavailable(
                    "timed out behind an earlier subscription".into(),
                ))
            })
            .inspect_err(|error| fail_batch(jobs.iter().map(|job| job.slot), error, mailbox))
    }

    fn convert_to_raw(&self, store: &Rc<Store>) {
        let mut jobs = self.0.jobs.borrow_mut();
        for job in jobs
            .iter_mut()
            .take(BATCH_KEYS_MAX)
            .take_while(|job| Rc::ptr_eq(&job.store, store))
        {
            if let Work::Command(command) = &job.work
                && let Some(call) = raw::Call::of(command)
            {
                job.work = Work::Raw(Arc::new(call));
            }
        }
    }

    async fn run_unbatched(&self, store: &Rc<Store>, layout: &Layout, mailbox: &Rc<Mailbox>) -> Result<(), Error> {
        let mut keys = Vec::new();
        let reads = self.count_while(store, |work| {
            let fitting = work.read_keys().filter(|more| keys.len() + more.len() <= BATCH_KEYS_MAX);
            fitting.inspect(|more| keys.extend_from_slice(more)).is_some()
        });
        let mut left = reads.max(1);
        if reads > 1 {
            let items = match layout {
                Layout::Database(..) => store.read(&keys).await,
                Layout::Raw(raw) => raw.read_in_order(&keys).await,
            };
            match items {
                Ok(items) => left -= self.answer_reads(&items, reads, store.backend.now_ms(), mailbox),
                Err(error) if error.is_transient() => {
                    self.pop().slot.deliver(mailbox, Err(&error));
                    return Err(error);
                }
                // The reads are too large for one batch.
                Err(_) => {}
            }
        }
        for _ in 0..left {
            let job = self.pop();
            if let Layout::Database(handle, _) = layout {
                self.wait_for_subscriptions(handle, std::slice::from_ref(&job), mailbox)
                    .await?;
            }
            let result = run_alone(&job, layout, mailbox).await;
            crate::clock::refresh();
            if let Some(result) = result.as_ref().map(Option::as_deref).transpose() {
                job.slot.deliver(mailbox, result);
            }
            result?;
        }
        Ok(())
    }

    /// Answers those of the next `reads` jobs whose items are in `items`, and returns their number.
    fn answer_reads(&self, mut items: &[Option<Item>], reads: usize, now: u64, mailbox: &Mailbox) -> usize {
        crate::clock::refresh();
        let mut answered = 0;
        let mut jobs = self.0.jobs.borrow_mut();
        while answered < reads
            && let Some(keys) = jobs.front().and_then(|job| job.work.read_keys())
            && let Some(items) = items.split_off(..keys.len())
            && let Some(job) = jobs.pop_front()
        {
            job.slot.deliver(mailbox, job.work.read_reply(items, now).as_deref());
            answered += 1;
        }
        answered
    }
}

/// Runs commands and transactions in as few calls as possible, and answers them.
async fn run_batch(handle: &Handle, batch: Vec<Job>, mailbox: &Mailbox) -> Result<(), Error> {
    let mut steps = Vec::with_capacity(batch.len());
    // Where each reply goes, its protocol, and whether the job has a step.
    let mut slots = Vec::with_capacity(batch.len());
    for Job { store, work, slot } in batch {
        let (protocol, step) = match work {
            Work::Command(command) => (command.protocol, Some(Step::Command(command))),
            Work::Exec {
                commands,
                watches,
                protocol,
            } => {
                let watches = watches.map_or(Some(Vec::new()), |watches| watches.take(&store));
                (protocol, watches.map(|watches| Step::Exec { commands, watches }))
            }
            _ => unreachable!("other requests are not batchable"),
        };
        slots.push((slot, protocol, step.is_some()));
        steps.extend(step);
    }
    let (mut slots, mut out) = (slots.into_iter().peekable(), Vec::new());
    while slots.peek().is_some() {
        let result = handle.execute_some(steps).await.map_err(Error::from);
        crate::clock::refresh();
        let done = result.inspect_err(|error| fail_batch(slots.by_ref().map(|(slot, ..)| slot), error, mailbox))?;
        let mut replies = done.replies.into_iter();
        while let Some((slot, protocol, has_step)) = slots.next_if(|(.., has_step)| !has_step || replies.len() > 0) {
            let reply = has_step.then(|| replies.next()).flatten().unwrap_or(Reply::NullArray);
            out.clear();
            reply.encode(protocol, &mut out);
            slot.deliver(mailbox, Ok(&out));
        }
        steps = done.rest;
    }
    Ok(())
}

/// Answers all requests of a transaction that failed.
fn fail_batch(slots: impl Iterator<Item = Slot>, error: &Error, mailbox: &Mailbox) {
    let was_not_run = error.is_transient() && *error != Error::Cluster(redis_model::Error::Undetermined);
    for (index, slot) in slots.enumerate() {
        slot.deliver(mailbox, Err(if index > 0 && was_not_run { &Error::Skipped } else { error }));
    }
}

/// Returns the reply, or `None` if it will be delivered later.
async fn run_alone(job: &Job, layout: &Layout, mailbox: &Rc<Mailbox>) -> Result<Option<Vec<u8>>, Error> {
    let (reply, protocol) = match (&job.work, layout) {
        (Work::Memcached(call), _) => return memcached::run(&job.store, call).await.map(Some),
        (Work::Raw(call), Layout::Raw(store)) => return raw::run(store, call).await.map(Some),
        (Work::Command(command) | Work::Block { command, .. }, Layout::Raw(_)) => {
            return Err(raw::unsupported(&format!("command '{}'", command.spec().name)));
        }
        (Work::Exec { .. } | Work::Watch { .. }, Layout::Raw(_)) => return Err(raw::unsupported("a transaction")),
        (Work::Subscribe(..), Layout::Raw(_)) => return Err(raw::unsupported("pub/sub")),
        (Work::SetKeyspaceEvents(_), Layout::Raw(_)) => return Err(raw::unsupported(KEYSPACE_EVENTS)),
        (Work::SetKeyspaceEvents(text), Layout::Database(handle, _)) => {
            (handle.set_keyspace_events(text).await?, Protocol::Resp2)
        }
        (Work::GetKeyspaceEvents { others, protocol }, _) => {
            let value = match layout {
                Layout::Database(handle, _) => handle.keyspace_events().await?,
                Layout::Raw(_) => Reply::bulk(""),
            };
            let settings = others.iter().cloned().chain([(Reply::bulk(KEYSPACE_EVENTS), value)]);
            (Reply::Map(settings.collect()), *protocol)
        }
        (Work::Subscribe(subscriptions, request), Layout::Database(_, hub)) => {
            return subscriptions.change(hub, request, mailbox, job.slot.number);
        }
        (Work::Ping(subscriptions, message, protocol), _) => (subscriptions.pong(message.clone(), *protocol), *protocol),
        (Work::Command(command), Layout::Database(handle, _)) => {
            let reply = handle.execute(vec![Step::Command(command.clone())]).await?.remove(0);
            (reply, command.protocol)
        }
        (Work::Block { command, wait }, Layout::Database(handle, _)) => {
            (blocking::run(handle, command, wait, mailbox).await?, command.protocol)
        }
        (Work::Watch { db, keys, into }, Layout::Database(handle, _)) => {
            into.confirm(&job.store, handle.watch(*db, keys.clone()).await?);
            (Reply::OK, Protocol::Resp2)
        }
        (Work::Exec { .. } | Work::Raw(_), Layout::Database(..)) => {
            unreachable!("one is batched, and the other needs raw records")
        }
    };
    let mut out = Vec::new();
    reply.encode(protocol, &mut out);
    Ok(Some(out))
}
