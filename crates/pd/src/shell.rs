//! Runs a [`Machine`] and a [`Group`] on threads. The thread `pd` steps the machine. The thread `pd-raft` steps the group, and
//! only the thread `pd-log` waits for the disk.
//!
//! Timestamps never wait for the machine. Their callers step the [`Oracle`](crate::Oracle) themselves, and `pd-raft` renews its
//! lease and its bound. Clients first ask for the members, and get those from the published status.
//!
//! Everything else that arrives during one batch forms the next batch. One disk write therefore serves many requests.
//!
//! Requests beyond [`IN_FLIGHT_MAX`] are rejected as busy. Messages from other members beyond [`MESSAGES_MAX`] are dropped, and
//! Raft retransmits them. The queues between the threads contain only what those requests and messages produce, so they are
//! bounded too. A request whose caller has stopped waiting is skipped, so retries do not queue behind their own predecessors.

pub mod clock;
pub mod events;
mod inline;
mod timestamps;
mod writer;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use base::{ClusterId, MonoTime, Ts, WallTime};
use parking_lot::{Condvar, Mutex};
use proto::ferrite_pd::{self as record, GroupBatch, GroupMessage};

pub use self::inline::InlinePd;
use crate::agreed_time::AgreedTime;
use crate::machine::{Effects, Event, HeartbeatRequest, Machine, Options, Status};
use crate::raft::group::{self, Group, NumberedWrite, TICK, VoteFloor};
use crate::raft::log::file::FileLog;
use crate::raft::log::{self, LogEvent, Proposal};
use crate::request::{Reply, Request};
use crate::schedule::operator::Dispatch;
use crate::state::State;
use crate::{Error, MemberId, metrics};

/// Requests in flight to the machine: enough for every connection of a large cluster to have several.
pub const IN_FLIGHT_MAX: usize = 1 << 16;
/// The limit on queued messages from other members. It is far above what Raft has in flight.
pub const MESSAGES_MAX: usize = 1 << 12;

/// Called exactly once with the outcome, on any thread; must not block.
pub type Callback = Box<dyn FnOnce(Result<Reply, Error>) + Send>;

/// A request that the machine has not seen yet.
struct Submitted {
    request: Request,
    callback: Callback,
    /// Refers to the caller's [`Waiting`], if the request can be cancelled.
    caller: Option<Weak<()>>,
}

/// Dropping this cancels a request, unless the machine has already received it.
#[must_use]
pub struct Waiting {
    _alive: Arc<()>,
}

/// Called on any thread, with the machine locked, so it must not block. It returns false to unregister.
pub type Listener = Box<dyn FnMut() -> bool + Send>;

/// Like [`Listener`], but receives the regions whose heartbeats are requested.
pub type ReportListener = Box<dyn FnMut(HeartbeatRequest) -> bool + Send>;
/// Like [`Listener`], but receives an operator for a region's leader.
pub type PushListener = Box<dyn FnMut(&Dispatch) -> bool + Send>;

/// Called with a fatal log error, after the member has stopped serving. It must end the process, because only a restart can find
/// out what is durable.
pub type Fatal = Box<dyn Fn(&log::Error) + Send>;

/// Sends messages to other members without blocking. It may lose or reorder them, which Raft tolerates.
pub trait Transport: Send + 'static {
    /// Sends messages to the member at `url`.
    fn send(&self, to: MemberId, url: &str, messages: Vec<GroupMessage>);
}

/// Submits requests to the local PD member. Clones refer to the same member.
#[derive(Clone)]
pub struct Handle {
    inbox: Arc<Inbox>,
}

/// See [`Handle::downgrade`].
pub struct WeakHandle(std::sync::Weak<Inbox>);

impl WeakHandle {
    /// Returns `None` once all handles are dropped.
    pub fn status(&self) -> Option<Arc<Status>> {
        Some(self.0.upgrade()?.status.lock().clone())
    }
}

impl Handle {
    /// Returns a handle for a member that [`Pd::start`] will start later. Until then it reports no leader.
    pub fn not_started(me: MemberId) -> Handle {
        let inbox = Inbox::default();
        *inbox.status.lock() = Arc::new(Status { me, ..Status::default() });
        Handle { inbox: Arc::new(inbox) }
    }

    /// Restricts the votes of a member that has not started yet.
    pub fn with_vote_floor(self, floor: VoteFloor) -> Handle {
        *self.inbox.vote_floor.lock() = Some(floor);
        self
    }

    /// Returns the cluster id, which is zero until the first leader has initialized the cluster.
    pub fn cluster(&self) -> ClusterId {
        self.status().cluster
    }

    /// Returns the membership and the leader, as this member knows them.
    pub fn status(&self) -> Arc<Status> {
        self.inbox.status.lock().clone()
    }

    /// Returns true if this member has stopped, because a leader contradicts its log.
    pub fn is_forked(&self) -> bool {
        self.inbox.is_forked.load(Ordering::Relaxed)
    }

    /// Returns the [agreed time](crate::agreed_time). Whatever expires or deletes data must use it instead of this machine's clock.
    pub fn time(&self) -> WallTime {
        self.inbox.clock.read().1
    }

    /// Returns this member's current Raft term.
    pub fn term(&self) -> u64 {
        self.progress().term
    }

    /// Returns this member's term and the end of its log. They are zero until it has started.
    pub fn progress(&self) -> VoteFloor {
        *self.inbox.progress.lock()
    }

    /// Returns how long the log write in progress has waited for the disk, or else how long the last one took.
    pub fn log_latency(&self) -> Duration {
        let queue = self.inbox.queue.lock();
        let waited = queue.write_started.map(|started| MonoTime::now().since(started));
        waited.unwrap_or_default().max(queue.last_write)
    }

    /// Returns true if the log's writes keep taking long, by the rules for a store's disk.
    pub fn is_disk_slow(&self) -> bool {
        self.inbox.queue.lock().samples.is_slow()
    }

    /// Blocks until the status satisfies `predicate`. Returns false if `deadline` passes first. Do not call it from async code.
    pub fn wait_for(&self, deadline: MonoTime, predicate: impl Fn(&Status) -> bool) -> bool {
        let mut status = self.inbox.status.lock();
        while !predicate(&status) {
            let left = deadline.since(MonoTime::now());
            if left.is_zero() {
                return false;
            }
            self.inbox.status_changed.wait_for(&mut status, left);
        }
        true
    }

    /// Registers a listener that is called whenever region leaders should send heartbeats immediately.
    pub fn on_heartbeat_requests(&self, listener: ReportListener) {
        self.inbox.report_listeners.lock().push(listener);
    }

    /// Registers a listener for the operators that are not the reply to a heartbeat. It receives those for all stores.
    pub fn on_pushed_operators(&self, listener: PushListener) {
        self.inbox.push_listeners.lock().push(listener);
    }

    /// Returns a handle for listeners, which the member owns and which therefore must not keep it alive.
    pub fn downgrade(&self) -> WeakHandle {
        WeakHandle(Arc::downgrade(&self.inbox))
    }

    /// Registers a listener that is called whenever [`Handle::status`] changes.
    pub fn on_status(&self, listener: Listener) {
        self.inbox.status_listeners.lock().push(listener);
    }

    /// Submits a request without waiting. The callback runs on this thread if the reply is ready immediately, as it usually is
    /// for timestamps.
    pub fn submit(&self, request: impl Into<Request>, callback: Callback) {
        self.submit_for(None, request.into(), callback);
    }

    /// Returns the last of `count` new timestamps, if this member leads and can issue them without a wait.
    pub fn try_timestamps(&self, count: u32) -> Option<Ts> {
        self.inbox.timestamps.try_issue(&self.inbox.clock, count)
    }

    /// Like [`Handle::submit`], for a caller that may time out or disconnect. A cancelled request fails with [`Error::Busy`].
    pub fn submit_cancellable(&self, request: impl Into<Request>, callback: Callback) -> Waiting {
        let alive = Arc::new(());
        self.submit_for(Some(Arc::downgrade(&alive)), request.into(), callback);
        Waiting { _alive: alive }
    }

    fn submit_for(&self, caller: Option<Weak<()>>, request: Request, callback: Callback) {
        if request.is_for_oracle() {
            return self.inbox.timestamps.submit(&self.inbox.clock, request, callback);
        }
        if matches!(request, Request::Members) {
            return callback(self.inbox.members());
        }
        if let Err((callback, error)) = self.inbox.push(caller, request, callback) {
            callback(Err(error));
        }
    }

    /// Submits a request and blocks until the reply. Do not call it from async code.
    pub fn ask(&self, request: impl Into<Request>) -> Result<Reply, Error> {
        let (sender, receiver) = mpsc::sync_channel(1);
        self.submit(request, Box::new(move |outcome| drop(sender.send(outcome))));
        receiver.recv().unwrap_or(Err(Error::Stopped))
    }

    /// Accepts messages from another member. Returns false if they belong to another group.
    pub fn deliver(&self, batch: GroupBatch) -> bool {
        let Some(running) = self.inbox.running.lock().clone() else {
            return true; // Raft sends again.
        };
        if batch.group != running.group {
            return false;
        }
        let count = batch.messages.len();
        if self.inbox.messages.fetch_add(count, Ordering::Relaxed) + count > MESSAGES_MAX {
            self.inbox.messages.fetch_sub(count, Ordering::Relaxed);
            return true;
        }
        drop(running.tasks.send(Task::Messages(batch)));
        true
    }
}

/// A running member of the placement driver. Dropping it stops it.
pub struct Pd {
    handle: Handle,
    threads: Vec<JoinHandle<()>>,
}

impl Pd {
    /// Starts a member that has already entered a group. `handle` must not have been started before.
    pub fn start(handle: Handle, log: FileLog, options: Options, transport: impl Transport, seed: u64, fatal: Fatal) -> Pd {
        let floor = handle.inbox.vote_floor.lock().take().unwrap_or_default();
        let identity = &log.stored().identity;
        assert_eq!(identity.member, options.member, "the log belongs to another member");
        let snapshot = &log.stored().snapshot;
        let machine = Machine::new(options, State::from_record(snapshot.state.clone()), snapshot.position.index);
        let group = Group::new(log.stored(), seed, MonoTime::now()).with_vote_floor(floor);
        let time = AgreedTime::new(identity.member.0, MonoTime::now(), WallTime::now());
        // Bounded by `IN_FLIGHT_MAX` and `MESSAGES_MAX`, as the module documentation explains.
        let (tasks, queue) = mpsc::channel();
        let inbox = handle.inbox.clone();
        inbox.start(machine, tasks.clone());
        *inbox.running.lock() = Some(Running {
            group: identity.group,
            tasks: tasks.clone(),
        });
        let (writes, log_thread) = writer::start(log, inbox.clone(), tasks);
        let raft = RaftThread {
            group,
            time,
            writes,
            transport,
            fatal,
            inbox: inbox.clone(),
            sender_urls: BTreeMap::new(),
            registered_urls: BTreeMap::new(),
        };
        let raft_thread = base::thread::spawn("pd-raft", move || raft.run(&queue));
        let machine_thread = base::thread::spawn("pd", move || run_machine(&inbox));
        Pd {
            handle,
            threads: vec![machine_thread, raft_thread, log_thread],
        }
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }
}

impl Drop for Pd {
    fn drop(&mut self) {
        self.handle.inbox.close();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already logged it, and its callers got `Error::Stopped`.
            drop(thread.join());
        }
    }
}

/// The state that handles and threads share. Lock `driver` first, then `timestamps`, and then at most one of the others.
#[derive(Default)]
struct Inbox {
    driver: Mutex<Option<Driver>>,
    timestamps: timestamps::Timestamps,
    clock: clock::Clock,
    queue: Mutex<Queue>,
    filled: Condvar,
    report_listeners: Mutex<Vec<ReportListener>>,
    push_listeners: Mutex<Vec<PushListener>>,
    status_listeners: Mutex<Vec<Listener>>,
    in_flight: AtomicUsize,
    /// The number of messages queued for the thread `pd-raft`.
    messages: AtomicUsize,
    progress: Mutex<VoteFloor>,
    /// Until the member starts.
    vote_floor: Mutex<Option<VoteFloor>>,
    is_forked: AtomicBool,
    status: Mutex<Arc<Status>>,
    status_changed: Condvar,
    running: Mutex<Option<Running>>,
}

#[derive(Clone)]
struct Running {
    group: u64,
    tasks: mpsc::Sender<Task>,
}

#[derive(Default)]
struct Queue {
    requests: Vec<Submitted>,
    log: Vec<LogEvent>,
    /// When `pd-log` started its current write.
    write_started: Option<MonoTime>,
    /// The duration of the last write that has ended.
    last_write: Duration,
    samples: writer::Samples,
    started: bool,
    closed: bool,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.log.is_empty()
    }
}

impl Inbox {
    fn start(&self, machine: Machine<Callback>, tasks: mpsc::Sender<Task>) {
        self.timestamps.start(machine.state(), tasks.clone());
        self.publish(&machine);
        *self.driver.lock() = Some(Driver { machine, tasks });
        self.queue.lock().started = true;
    }

    fn push(&self, caller: Option<Weak<()>>, request: Request, callback: Callback) -> Result<(), (Callback, Error)> {
        if self.in_flight.fetch_add(1, Ordering::Relaxed) >= IN_FLIGHT_MAX {
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
            metrics::BUSY.inc();
            return Err((callback, Error::Busy));
        }
        let mut queue = self.queue.lock();
        if queue.closed || !queue.started {
            let error = if queue.closed { Error::Stopped } else { Error::NotLeader };
            self.in_flight.fetch_sub(1, Ordering::Relaxed);
            return Err((callback, error));
        }
        let was_empty = queue.is_empty();
        queue.requests.push(Submitted {
            request,
            callback,
            caller,
        });
        drop(queue);
        if was_empty {
            self.filled.notify_one();
        }
        Ok(())
    }

    fn push_log(&self, events: Vec<LogEvent>) {
        self.timestamps
            .on_log(&self.clock, events, |events| self.queue.lock().log.extend(events));
        self.filled.notify_one();
    }

    fn members(&self) -> Result<Reply, Error> {
        if self.queue.lock().closed {
            return Err(Error::Stopped);
        }
        let status = self.status.lock().clone();
        status.cluster.is_some().then(|| status.to_reply()).ok_or(Error::NotLeader)
    }

    /// Waits for work. Returns false once the inbox is closed.
    fn wait(&self) -> bool {
        let mut queue = self.queue.lock();
        self.filled.wait_while(&mut queue, |queue| queue.is_empty() && !queue.closed);
        !queue.closed
    }

    /// Takes all queued work, or nothing if the inbox is closed.
    fn take(&self) -> (Vec<Submitted>, Vec<LogEvent>) {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Default::default();
        }
        (std::mem::take(&mut queue.requests), std::mem::take(&mut queue.log))
    }

    /// Steps the machine with all queued work. The callbacks run after the machine is unlocked.
    fn turn(&self) {
        let mut driver = self.driver.lock();
        let (requests, log) = self.take();
        let Some(running) = driver.as_mut().filter(|_| !requests.is_empty() || !log.is_empty()) else {
            return;
        };
        let answers = running.step(self, requests, log);
        drop(driver);
        self.in_flight.fetch_sub(answers.len(), Ordering::Relaxed);
        for (callback, outcome) in answers {
            callback(outcome);
        }
    }

    /// Rejects all queued and future requests.
    fn close(&self) {
        self.timestamps.stop();
        let left = {
            let mut queue = self.queue.lock();
            queue.closed = true;
            self.filled.notify_one();
            std::mem::take(&mut queue.requests)
        };
        for Submitted { callback, .. } in left {
            callback(Err(Error::Stopped));
        }
    }

    fn publish(&self, machine: &Machine<Callback>) {
        let status = Arc::new(machine.status());
        // Timestamp requests read the status, so it is not locked while the policies of all tenants are compared.
        let old = self.status.lock().clone();
        if old == status {
            return;
        }
        *self.status.lock() = status.clone();
        events::on_status(&old, &status, self.progress.lock().term);
        self.status_changed.notify_all();
        self.status_listeners.lock().retain_mut(|listener| listener());
    }
}

/// A task for the thread `pd-raft`.
enum Task {
    Propose(Vec<Proposal>),
    Snapshot {
        index: u64,
        state: Box<record::State>,
    },
    TransferLeader(MemberId),
    Messages(GroupBatch),
    /// The writes up to this number are durable, and these messages have waited for that.
    Written(u64, Vec<GroupMessage>),
    WriteFailed(log::Error),
    Stop,
}

/// The machine, and the channel to the thread `pd-raft`.
struct Driver {
    machine: Machine<Callback>,
    tasks: mpsc::Sender<Task>,
}

impl Driver {
    /// Steps the machine and executes its effects, except for the replies, which it returns.
    fn step(&mut self, inbox: &Inbox, requests: Vec<Submitted>, log: Vec<LogEvent>) -> Vec<(Callback, Result<Reply, Error>)> {
        metrics::BATCH_REQUESTS.observe(requests.len() as f64);
        // The iterator is lazy, so it also notices the callers that leave during a long batch.
        let mut cancelled = Vec::new();
        let requests = requests.into_iter().filter_map(|submitted| {
            if submitted.caller.is_some_and(|caller| caller.strong_count() == 0) {
                cancelled.push((submitted.callback, Err(Error::Busy)));
                return None;
            }
            Some(Event::Request(submitted.callback, submitted.request))
        });
        let applied = self.machine.applied();
        let events = log.into_iter().map(Event::Log).chain(requests);
        let (now, time) = inbox.clock.read();
        let Effects {
            propose,
            mut reply,
            heartbeat_requests,
            push,
            snapshot,
            transfer,
            status_changed,
        } = self.machine.step(now, time, events);
        if self.machine.applied() > applied {
            inbox.timestamps.on_applied(&self.machine);
        }
        if !propose.is_empty() {
            self.send_task(Task::Propose(propose));
        }
        if let Some((index, state)) = snapshot {
            self.send_task(Task::Snapshot { index, state });
        }
        if let Some(to) = transfer {
            events::on_transfer(&self.machine.status(), to);
            self.send_task(Task::TransferLeader(to));
        }
        if status_changed {
            inbox.publish(&self.machine);
        }
        for dispatch in &push {
            inbox.push_listeners.lock().retain_mut(|listener| listener(dispatch));
        }
        for wanted in heartbeat_requests {
            inbox.report_listeners.lock().retain_mut(|listener| listener(wanted));
        }
        reply.append(&mut cancelled);
        reply
    }

    /// Sends a task. A failure is harmless, because `pd-raft` exits only after the inbox is closed.
    fn send_task(&self, task: Task) {
        drop(self.tasks.send(task));
    }
}

/// The thread `pd`.
fn run_machine(inbox: &Inbox) {
    while inbox.wait() {
        inbox.turn();
    }
    let Some(mut driver) = inbox.driver.lock().take() else {
        return;
    };
    driver.send_task(Task::Stop);
    for callback in driver
        .machine
        .take_waiting()
        .into_iter()
        .chain(driver.machine.take_watchers())
    {
        callback(Err(Error::Stopped));
    }
}

/// The thread `pd-raft`.
struct RaftThread<T> {
    group: Group,
    time: AgreedTime,
    writes: mpsc::Sender<NumberedWrite>,
    transport: T,
    fatal: Fatal,
    inbox: Arc<Inbox>,
    /// The address in each member's latest message. It overrides the state, which cannot record a move without a quorum.
    sender_urls: BTreeMap<u64, String>,
    /// The address of each member in the state. A change of it ends the override, because a learner never sends first.
    registered_urls: BTreeMap<u64, String>,
}

impl<T: Transport> RaftThread<T> {
    fn run(mut self, queue: &mpsc::Receiver<Task>) {
        if let Err(error) = self.step_until_stopped(queue) {
            self.inbox.close();
            (self.fatal)(&error);
        }
    }

    fn step_until_stopped(&mut self, queue: &mpsc::Receiver<Task>) -> Result<(), log::Error> {
        let mut next_tick = MonoTime::now() + TICK;
        let (mut events, mut stops) = (Vec::new(), false);
        loop {
            let old = (self.group.role(), self.group.term());
            let step = self.group.step(MonoTime::now(), std::mem::take(&mut events));
            events::on_step(old, (self.group.role(), self.group.term()));
            *self.inbox.progress.lock() = self.group.progress();
            self.inbox.is_forked.store(self.group.is_forked(), Ordering::Relaxed);
            self.time.update(MonoTime::now(), WallTime::now(), &self.group.voters());
            self.inbox.clock.set(self.time.origin());
            self.execute(step)?;
            if stops {
                return Ok(());
            }
            match queue.recv_timeout(next_tick.since(MonoTime::now())) {
                Ok(task) => {
                    for task in std::iter::once(task).chain(queue.try_iter()) {
                        stops |= matches!(task, Task::Stop);
                        self.on_task(task, &mut events)?;
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Ok(()),
            }
            let now = MonoTime::now();
            if now >= next_tick {
                events.push(group::Event::Tick);
                next_tick = now + TICK;
            }
        }
    }

    fn on_task(&mut self, task: Task, events: &mut Vec<group::Event>) -> Result<(), log::Error> {
        match task {
            Task::Propose(proposals) => events.push(group::Event::Propose(proposals)),
            Task::Snapshot { index, state } => events.push(group::Event::Snapshot { index, state }),
            Task::TransferLeader(to) => events.push(group::Event::TransferLeader(to)),
            Task::Messages(GroupBatch { messages, from_url, .. }) => {
                self.inbox.messages.fetch_sub(messages.len(), Ordering::Relaxed);
                let from = messages.first().and_then(|message| message.raft.as_ref()?.from);
                if let Some(from) = from.filter(|_| !from_url.is_empty()) {
                    self.sender_urls.insert(from.id, from_url);
                }
                messages
                    .iter()
                    .for_each(|message| self.time.on_message(MonoTime::now(), message));
                events.extend(messages.into_iter().map(|message| group::Event::Message(Box::new(message))));
            }
            Task::Written(number, messages) => {
                self.send(messages);
                events.extend((number > 0).then_some(group::Event::Persisted { number }));
            }
            Task::WriteFailed(error) => return Err(error),
            // The other events may end the term.
            Task::Stop => {
                let last = Vec::from_iter(self.inbox.timestamps.take_last_proposal());
                events.retain(|event| !matches!(event, group::Event::Propose(_)));
                events.insert(0, group::Event::Propose(last));
            }
        }
        Ok(())
    }

    /// Executes the group's effects without blocking.
    fn execute(&mut self, step: group::Effects) -> Result<(), log::Error> {
        let group::Effects {
            writes,
            send,
            events,
            failed,
        } = step;
        for event in &events {
            if let LogEvent::Restored { index, .. } = event {
                events::on_snapshot(*index);
            }
        }
        if !events.is_empty() {
            self.inbox.push_log(events);
        }
        self.send(send);
        if let Some(failed) = failed {
            return Err(failed);
        }
        for write in writes {
            // `pd-log` exits early only after a failure, which it reports.
            drop(self.writes.send(write));
        }
        Ok(())
    }

    fn send(&mut self, messages: Vec<GroupMessage>) {
        if messages.is_empty() {
            return;
        }
        let mut by_receiver: BTreeMap<u64, Vec<GroupMessage>> = BTreeMap::new();
        for mut message in messages {
            message.clock_ms = WallTime::now().0;
            if self.group.ends_term(&message) {
                self.inbox.timestamps.hand_over(&mut message);
            }
            let to = message.raft.as_ref().and_then(|raft| raft.to).map_or(0, |peer| peer.id);
            by_receiver.entry(to).or_default().push(message);
        }
        let status = self.inbox.status.lock().clone();
        for (to, messages) in by_receiver {
            let registered = status.member(MemberId(to)).and_then(|member| member.peer_urls.first());
            if let Some(url) = registered.filter(|url| self.registered_urls.get(&to) != Some(url))
                && self.registered_urls.insert(to, url.clone()).is_some()
            {
                self.sender_urls.remove(&to);
            }
            if let Some(url) = self.sender_urls.get(&to).or(registered) {
                self.transport.send(MemberId(to), url, messages);
            }
        }
    }
}

#[cfg(test)]
mod tests;
