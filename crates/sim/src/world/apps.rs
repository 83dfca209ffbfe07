//! Schedules the jobs and crashes of applications, loses and repeats their requests, and feeds their [`Model`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use base::Ts;
use client::simulator::{StoreRequest, StoreResponse};
use client::{Api, Keyspace};
use engine::kv::RegionView;
use history::{Kind, Op};
use parking_lot::Mutex;
use storage::ApiVersion;
use txn::{Key, WriteKind, mvcc};

use super::{Event, Failure, World};
use crate::app_client::generator::{self, Generator, PROBED, Probe};
use crate::app_client::job::{Job, Progress, Work};
use crate::app_client::link::LinkOptions;
use crate::app_client::model::{Ending, Model, Report, Version};
use crate::app_client::{AppClient, Input};
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;
use crate::table_client::Goal;

/// The share of jobs that are scripts of the other clients' workload.
const SCRIPT_SHARE: f64 = 0.35;
/// The maximum number of steps before a scheduled crash.
const STEPS_MAX: u64 = 25;
/// While faults are injected, the share of requests whose client gets no response, and of which a copy arrives later.
const UNANSWERED_SHARES: [f64; 3] = [0.01, 0.05, 0.1];
/// The same share for a request that decides a batch whose other keys are locked. These requests are rare.
const UNANSWERED_DECISIONS_SHARE: f64 = 0.5;
/// A copy is delayed by at most one of these.
const DELAYS_MAX_MS: [u64; 4] = [5, 100, 1_000, 4_000];
/// Marks the ID of a request whose response the client ignores.
const UNANSWERED: u64 = 1 << 63;
/// How long an attempt usually uses a timestamp. GC waits for that, and for late requests.
const TIMESTAMP_USE: Duration = Duration::from_secs(2);
const PROBE_PAUSE: Duration = Duration::from_millis(20);

/// The applications of a run.
#[derive(Default)]
pub(super) struct Apps {
    /// By ID. Their IDs follow those of all other clients.
    slots: BTreeMap<u64, Slot>,
    generator: Generator,
    model: Model,
    /// The attempts that `run` has given up, by start timestamp.
    pub abandoned: BTreeSet<Ts>,
    /// The highest safe point before which the model has copied the versions.
    copied_below: Ts,
    /// The timestamp of the first final read.
    read_at: Option<Ts>,
    /// The first application repeats each of these until it commits, instead of its other jobs.
    pub probes: VecDeque<Probe>,
    /// The commit timestamp of the last probe.
    pub probed_at: Ts,
}

struct Slot {
    client: AppClient,
    rng: Rng,
    starts: u64,
    process: u64,
    goal: Goal,
    running: Option<Running>,
    unanswered_share: f64,
    /// The last batch with checks, by its ID, and its store.
    conditional: Option<(u64, Node, StoreRequest)>,
    has_progressed: bool,
}

struct Running {
    is_script: bool,
    is_final_read: bool,
    is_probe: bool,
    progress: Arc<Mutex<Progress>>,
    /// The number of steps until the client crashes.
    crashes_after: Option<u64>,
}

impl World {
    pub(super) fn add_apps(&mut self) {
        let first = self.options.clients + self.table_clients.len() as u64;
        for id in first..first + self.options.apps {
            let mut rng = Rng::stream(self.seed, &format!("client{id}"));
            let slot = Slot {
                client: self.start_app(id, 0),
                unanswered_share: *rng.pick(&UNANSWERED_SHARES),
                conditional: None,
                rng,
                starts: 0,
                process: self.new_process(),
                goal: Goal::Work,
                running: None,
                has_progressed: false,
            };
            self.apps.slots.insert(id, slot);
            self.queue.push(self.queue.now(), Event::ClientNext { client: id });
        }
    }

    fn start_app(&self, id: u64, starts: u64) -> AppClient {
        let mut rng = Rng::stream(self.seed, &format!("client{id} life{starts}"));
        let api = match (self.options.api, self.options.txn.key_prefix) {
            (ApiVersion::V2, &[_, a, b, c]) => Api::V2(Keyspace::Id(u32::from_be_bytes([0, a, b, c]))),
            _ => Api::V1,
        };
        let options = LinkOptions {
            first_id: starts << 32,
            timeout: Duration::from_millis(*rng.pick(&[150, 500, 2_500])),
        };
        AppClient::start(self.now(), api, options, rng)
    }

    pub(super) fn is_app(&self, id: u64) -> bool {
        self.apps.slots.contains_key(&id)
    }

    pub(super) fn begin_app_probes(&mut self) {
        self.apps.probes = PROBED
            .into_iter()
            .flat_map(|key| [Probe::Transaction(key), Probe::Batch(key)])
            .collect();
        let client = *self.apps.slots.keys().next().expect("the run has an application");
        self.queue.push(self.queue.now(), Event::ClientNext { client });
    }

    pub(super) fn begin_job(&mut self, id: u64) {
        let is_probe = !self.apps.probes.is_empty() && self.apps.slots.keys().next() == Some(&id);
        let slot = self.apps.slots.get_mut(&id).expect("the ID is that of an application");
        let job: Job = match slot.goal {
            _ if slot.running.is_some() => return,
            _ if is_probe => self.apps.generator.probe(&mut slot.rng, self.apps.probes[0]),
            Goal::Stop => return,
            Goal::Verify => generator::final_read(&mut slot.rng),
            Goal::Work if slot.rng.chance(SCRIPT_SHARE) => {
                let script = self.txn_generator.next(&mut slot.rng);
                generator::of_script(&mut slot.rng, script)
            }
            Goal::Work => self.apps.generator.next(&mut slot.rng),
        };
        let invocation = match &job.work {
            Work::Script { script, .. } => Some(script.invocation()),
            _ => None,
        };
        let progress = Arc::new(Mutex::new(Progress {
            txn: invocation.clone().unwrap_or_default(),
            ..Progress::default()
        }));
        let will_crash = self.chaos && slot.rng.chance(self.options.txn.client_crashes);
        slot.running = Some(Running {
            is_script: invocation.is_some(),
            is_final_read: matches!(slot.goal, Goal::Verify),
            is_probe,
            progress: progress.clone(),
            crashes_after: will_crash.then(|| slot.rng.between(0, STEPS_MAX)),
        });
        let process = slot.process;
        if let Some(txn) = invocation {
            self.record(process, Kind::Invoke, Op::Txn(txn), String::new(), String::new());
        }
        self.trace.print_line(self.now(), format_args!("client{id} begins {job:?}"));
        self.step_app(id, Input::Begin(Box::new(job), progress));
    }

    pub(super) fn step_app(&mut self, id: u64, input: Input) {
        let now = self.now();
        if let Input::Message(message) = &input {
            self.trace
                .print_line(now, format_args!("    client{id} receives {message:?}"));
            if let Message::Timestamp { ts, .. } = message {
                self.pins.hold_until(*ts, now + TIMESTAMP_USE);
            }
            self.repeat_failed_batch(id, message);
        }
        let slot = self.apps.slots.get_mut(&id).expect("the ID is that of an application");
        match slot.running.as_mut().and_then(|running| running.crashes_after.as_mut()) {
            Some(0) => return self.crash_app(id),
            Some(steps) => *steps -= 1,
            None => {}
        }
        let out = slot.client.step(now, input, self.pins.collected(), &mut self.counts);
        let has_ended = slot
            .running
            .as_ref()
            .is_some_and(|running| running.progress.lock().ending.is_some());
        out.send
            .into_iter()
            .for_each(|(to, message)| self.send_for_app(id, to, message));
        if let Some(at) = out.wake {
            self.queue.push(at, Event::ClientWake { client: id, number: 0 });
        }
        if has_ended {
            self.end_job(id);
        }
    }

    /// Sends a message. A real network repeats no request by itself, so the client of a repeated one never gets a response to it.
    fn send_for_app(&mut self, client: u64, to: Node, mut message: Message) {
        let (now, from) = (self.now(), Node::Client(client));
        self.trace.print_line(now, format_args!("    {from} sends {message:?}"));
        let slot = self.apps.slots.get_mut(&client).expect("the ID is that of an application");
        if let Message::WireRequest { id, request } = &message
            && matches!(&**request, StoreRequest::Apply(batch) if !batch.checks.is_empty())
        {
            slot.conditional = Some((*id, to, (**request).clone()));
        }
        if let Message::WireRequest { id, request } = &mut message
            && self.chaos
            && slot.rng.chance(match &**request {
                StoreRequest::Apply(batch) if batch.min_commit_ts > 0 => UNANSWERED_DECISIONS_SHARE,
                _ => slot.unanswered_share,
            })
        {
            *id |= UNANSWERED;
            self.counts.add("app_request_unanswered");
            let delay_max = Duration::from_millis(*slot.rng.pick(&DELAYS_MAX_MS));
            let (at, copy) = (now + slot.rng.span(Duration::ZERO, delay_max), Box::new(message.clone()));
            self.queue.push(at, Event::Deliver { from, to, message: copy });
            if slot.rng.chance(0.3) {
                return;
            }
        }
        self.send(from, to, message);
    }

    /// If `response` reports a failed check, repeats its batch after each delay. The check may hold by then.
    fn repeat_failed_batch(&mut self, client: u64, response: &Message) {
        let (now, from) = (self.now(), Node::Client(client));
        let slot = self.apps.slots.get_mut(&client).expect("the ID is that of an application");
        if let Message::WireResponse { id, response } = response
            && matches!(response.as_deref(), Some(StoreResponse::Apply(result)) if result.failure.is_some())
            && self.chaos
            && let Some((id, to, request)) = slot.conditional.take_if(|(sent, ..)| *sent == *id)
        {
            for delay_max in DELAYS_MAX_MS.map(Duration::from_millis) {
                let (id, request) = (id | UNANSWERED, Box::new(request.clone()));
                let message = Box::new(Message::WireRequest { id, request });
                let at = now + slot.rng.span(Duration::ZERO, delay_max);
                self.queue.push(at, Event::Deliver { from, to, message });
            }
        }
    }

    fn crash_app(&mut self, id: u64) {
        self.counts.add("app_crashed");
        let starts = self.apps.slots[&id].starts + 1;
        let client = self.start_app(id, starts);
        let slot = self.apps.slots.get_mut(&id).expect("the ID is that of an application");
        (slot.client, slot.starts) = (client, starts);
        self.links.forget(Node::Client(id));
        self.end_job(id);
    }

    /// Records the running job. Its outcome is unknown if it has no ending, because its client has crashed.
    fn end_job(&mut self, id: u64) {
        let now = self.now();
        let slot = self.apps.slots.get_mut(&id).expect("the ID is that of an application");
        let running = slot.running.take().expect("a job is running");
        let mut progress = std::mem::take(&mut *running.progress.lock());
        let ending = progress.ending.take().unwrap_or(Ending::Unknown);
        if let Ending::Committed { commit_ts, .. } = ending {
            if running.is_probe {
                self.apps.probes.pop_front();
                self.apps.probed_at = commit_ts.expect("a probe writes");
            }
            slot.has_progressed = true;
            if running.is_final_read {
                slot.goal = Goal::Stop;
                self.apps.read_at.get_or_insert(progress.begun);
            }
        }
        let after = if running.is_probe {
            PROBE_PAUSE
        } else {
            slot.rng.exponential(self.options.think)
        };
        self.queue.push(now + after, Event::ClientNext { client: id });
        self.counts.add(site_of(&ending));
        self.counts.add_many("run_retried", progress.abandoned.len() as u64);
        self.trace.note(now, format_args!("client{id} ends {ending:?}"));
        self.apps.abandoned.extend(progress.abandoned);
        self.apps.model.observations.extend(progress.observations);
        self.apps.model.leases.extend(progress.lease);
        if running.is_script {
            return self.record_script(id, progress.txn, ending);
        }
        self.apps.model.reports.push(Report {
            intent: progress.intent,
            ending,
            begun: progress.begun,
            ended: progress.ended.unwrap_or(Ts::MAX),
        });
    }

    fn record_script(&mut self, id: u64, mut txn: history::Txn, ending: Ending) {
        let (kind, reason) = match ending {
            Ending::Committed { commit_ts, .. } => {
                txn.commit_ts = commit_ts.filter(|_| !txn.writes.is_empty()).map(|ts| ts.0);
                // A batch and a pessimistic transaction know that their reads held until the commit.
                if let Some(commit_ts) = txn.commit_ts {
                    let is_batch = txn.start_ts.is_none();
                    let unchanged = txn.reads.iter_mut().filter(|read| is_batch || read.ts.is_none());
                    unchanged.for_each(|read| read.ts = Some(commit_ts - 1));
                }
                (Kind::Ok, String::new())
            }
            Ending::CheckFailed { index, .. } => (Kind::Fail, format!("check {index} failed")),
            Ending::Failed(reason) => (Kind::Fail, reason),
            Ending::Unknown if txn.writes.is_empty() => {
                // It changes nothing, but may commit its locks.
                txn.start_ts = None;
                (Kind::Fail, "it has no writes".to_owned())
            }
            Ending::Unknown => (Kind::Info, "the client crashed, or the commit is too old".to_owned()),
        };
        let (process, next) = (self.apps.slots[&id].process, self.new_process());
        self.record(process, kind, Op::Txn(txn), String::new(), reason);
        self.apps
            .slots
            .get_mut(&id)
            .expect("the ID is that of an application")
            .process = next;
    }

    pub(super) fn set_app_goals(&mut self, goal: Goal) {
        for (number, (&client, slot)) in self.apps.slots.iter_mut().enumerate() {
            // Several final reads would wait for each other's locks.
            slot.goal = if goal == Goal::Verify && number > 0 {
                Goal::Stop
            } else {
                goal
            };
            self.queue.push(self.queue.now(), Event::ClientNext { client });
        }
    }

    pub(super) fn forget_app_progress(&mut self) {
        self.apps.slots.values_mut().for_each(|slot| slot.has_progressed = false);
    }

    pub(super) fn apps_without_progress(&self) -> Vec<String> {
        let idle = self.apps.slots.iter().filter(|(_, slot)| !slot.has_progressed);
        idle.map(|(id, _)| format!("client{id}")).collect()
    }

    pub(super) fn apps_are_done(&self) -> bool {
        let is_done = |slot: &Slot| slot.running.is_none() && matches!(slot.goal, Goal::Stop);
        self.apps.slots.values().all(is_done)
    }

    /// Copies the versions before the first store learns of a safe point. All of them up to it have been applied by then.
    pub(super) fn before_safe_point(&mut self, safe_point: Ts) {
        if safe_point > self.apps.copied_below {
            self.apps.copied_below = safe_point;
            self.copy_versions();
        }
    }

    /// Returns a key that had expired at the final read, and that the sweep has not deleted yet. It then repeats that read,
    /// because a late request may have locked the key since.
    pub fn unswept_key(&mut self) -> Option<&'static str> {
        self.copy_versions();
        let key = self.apps.model.unswept(&generator::keys(), self.apps.read_at?)?;
        self.set_app_goals(Goal::Verify);
        Some(key)
    }

    pub fn check_apps(&mut self) -> Result<(), Failure> {
        self.copy_versions();
        let flashbacks = self.history.records().iter().filter_map(|record| match &record.op {
            Op::Txn(txn) if txn.is_flashback => txn.commit_ts.map(Ts),
            _ => None,
        });
        let model = &self.apps.model;
        let expiring = model.versions.values().filter(|version| version.expires_at.is_some());
        self.counts.add_many("app_value_with_ttl", expiring.count() as u64);
        model.check(&flashbacks.collect()).map_err(|what| Failure::Apps { what })
    }

    /// Copies what any store has applied. A store that may be corrupt is not read, because it must find the corruption by itself.
    fn copy_versions(&mut self) {
        if self.apps.slots.is_empty() {
            return;
        }
        self.apps.model.locks.clear();
        let probed: &[&str] = if self.options.broken_links.is_some() { &PROBED } else { &[] };
        for store in self.store_ids() {
            let Some(running) = self.running(store).filter(|running| !running.data().may_be_corrupt) else {
                continue;
            };
            let view = RegionView::new(running.data().engine.snapshot(), Arc::default(), 0);
            for &key in generator::keys().iter().chain(probed) {
                let stored = Key::from_user(&[self.options.txn.key_prefix, key.as_bytes()].concat());
                let history = mvcc::history(&view, &stored, usize::MAX).expect("reads do not fail");
                let (history, model) = (history.expect("there is no limit"), &mut self.apps.model);
                model.locks.extend(history.lock.map(|lock| (key, lock.start_ts)));
                for (commit_ts, write) in history.writes.into_iter().filter(|(_, write)| write.is_version()) {
                    let version = Version {
                        start_ts: write.start_ts,
                        expires_at: write.expires_at,
                        is_expiry: write.is_expiry,
                        value: (write.kind == WriteKind::Put).then(|| write.short_value.expect("the values are short")),
                    };
                    model.versions.insert((key, commit_ts), version);
                }
            }
        }
    }
}

fn site_of(ending: &Ending) -> &'static str {
    match ending {
        Ending::Committed { counters: Some(_), .. } => "app_batch_committed",
        Ending::Committed { .. } => "app_job_ok",
        Ending::CheckFailed { .. } => "app_check_failed",
        Ending::Failed(_) => "app_job_failed",
        Ending::Unknown => "app_job_unknown",
    }
}
