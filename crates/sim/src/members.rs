//! Simulates a PD cluster without stores. Three members run under network, disk and clock faults, and are removed and replaced.
//! Clients request timestamps and ids from any of them.
//!
//! The run checks that timestamps increase in real-time order across all members, and that no id is allocated twice. In
//! half of the seeds only one clock is ever wrong, and no timestamp may be ahead of the true time, which would expire keys early.
//! After healing, there must be a leader, and all members must have the same state.

mod clients;

use std::collections::BTreeMap;
use std::time::Duration;

use history::History;
use history::check;
use pd::agreed_time::TOLERANCE_MS;
use pd::{Reply, Request, State};

use self::clients::{Client, RequestKind};
use crate::counts::Counts;
use crate::disk::DiskOptions;
use crate::network::{Network, NetworkOptions, Node};
use crate::placement::{BEGIN, Members, Message, Out, Timer, true_wall};
use crate::queue::Queue;
use crate::rng::Rng;
use crate::run::{FailureReport, Report, Task};
use crate::trace::{Trace, Tracing};

const MEMBERS: u64 = 3;
const CLIENTS: u64 = 5;
/// How long faults are injected, and how long recovery may take afterwards.
const CHAOS: Duration = Duration::from_secs(40);
const HEAL: Duration = Duration::from_secs(20);
/// Mean time between faults.
const FAULT_EVERY: Duration = Duration::from_secs(4);

enum Event {
    Deliver { from: Node, to: Node, message: Message },
    Member(Timer),
    Next { client: u64 },
    Timeout { client: u64, id: u64 },
    Fault,
}

struct World {
    queue: Queue<Event>,
    network: Network,
    members: Members,
    clients: Vec<Client>,
    history: History,
    ids: BTreeMap<u64, u64>,
    duplicate_id: Option<u64>,
    /// How far a timestamp has been ahead of the true time.
    ahead_ms_max: u64,
    counts: Counts,
    trace: Trace,
    rng: Rng,
    chaos: bool,
    next_process: u64,
}

/// Runs a seed.
pub fn run(task: Task) -> (Report, History) {
    let mut world = World::new(task.seed, task.tracing);
    let failure = world.run_phases().err().map(|what| FailureReport {
        step: world.queue.handled(),
        what,
    });
    world.counts.merge(&world.members.counts);
    let report = Report {
        seed: task.seed,
        failure,
        hash: world.trace.hash(),
        virtual_time: world.queue.now().since(BEGIN),
        counts: std::mem::take(&mut world.counts),
    };
    (report, world.history)
}

fn network_options(rng: &mut Rng) -> NetworkOptions {
    let mut options = NetworkOptions::healthy();
    options.delay_mean = rng.span(Duration::from_micros(100), Duration::from_millis(20));
    if rng.chance(0.5) {
        options.loss = rng.unit() * 0.1;
    }
    if rng.chance(0.5) {
        (options.reorder, options.late, options.duplicate) = (rng.unit() * 0.3, rng.unit() * 0.02, rng.unit() * 0.1);
    }
    options
}

fn disk_options(rng: &mut Rng) -> DiskOptions {
    let mut options = DiskOptions::healthy();
    if rng.chance(0.5) {
        (options.stall, options.stall_mean) = (0.02, Duration::from_millis(500));
    }
    options
}

impl World {
    fn new(seed: u64, tracing: Tracing) -> World {
        let mut rng = Rng::stream(seed, "world of members");
        let (disks, options, mut out) = (disk_options(&mut rng), network_options(&mut rng), Out::default());
        let mut members = Members::new(seed, MEMBERS, &disks, Duration::ZERO, &State::default(), &mut out);
        let mut clocks = Rng::stream(seed, "wrong clocks");
        members.only_wrong_clock = clocks.chance(0.5).then(|| clocks.between(1, MEMBERS));
        let mut world = World {
            queue: Queue::starting_at(BEGIN),
            network: Network::new(Rng::stream(seed, "network"), options),
            members,
            clients: (1..=CLIENTS).map(|id| Client::new(id, seed)).collect(),
            history: History::new(),
            ids: BTreeMap::new(),
            duplicate_id: None,
            ahead_ms_max: 0,
            counts: Counts::default(),
            trace: Trace::new(tracing),
            rng,
            chaos: true,
            next_process: CLIENTS + 1,
        };
        world.apply_effects(out);
        for client in 1..=CLIENTS {
            world.queue.push(BEGIN, Event::Next { client });
        }
        world.schedule_fault();
        world
    }

    fn run_phases(&mut self) -> Result<(), String> {
        self.run_for(CHAOS)?;
        self.heal();
        self.run_for(HEAL / 2)?;
        let before: Vec<u64> = self.clients.iter().map(|client| client.done).collect();
        self.run_for(HEAL / 2)?;
        let stuck = self
            .clients
            .iter()
            .zip(before)
            .find(|(client, before)| client.done <= *before);
        if let Some((client, _)) = stuck {
            return Err(format!("no progress: client {} within {HEAL:?} after healing", client.id));
        }
        self.check()
    }

    fn check(&mut self) -> Result<(), String> {
        let operations = self.history.operations().map_err(|error| error.to_string())?;
        check::timestamp::check(&operations).map_err(|violation| violation.to_string())?;
        self.clients.iter_mut().for_each(|client| client.is_stopped = true);
        self.run_for(Duration::from_secs(2))?;
        let states: Vec<_> = self.members.states().collect();
        if states.iter().all(|state| *state == states[0]) && states.len() as u64 == MEMBERS {
            Ok(())
        } else {
            Err("members hold different states".to_owned())
        }
    }

    fn run_for(&mut self, span: Duration) -> Result<(), String> {
        let end = self.queue.now() + span;
        while let Some(event) = self.queue.pop(end) {
            self.handle(event);
            if let Some(id) = self.duplicate_id {
                return Err(format!("id {id} was allocated twice"));
            }
            if self.members.only_wrong_clock.is_some() && self.ahead_ms_max > 2 * TOLERANCE_MS {
                return Err(format!("keys expire early: a timestamp is {} ms ahead", self.ahead_ms_max));
            }
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) {
        let (now, mut out) = (self.queue.now(), Out::default());
        match event {
            Event::Deliver { from, to, message } => {
                if !self.network.connected(from, to) {
                    return;
                }
                self.trace.note(now, format_args!("{from}->{to} {message:?}"));
                match (to, message) {
                    (Node::Member(member), message) => self.members.on_message(now, from, member, message, &mut out),
                    (Node::Client(client), Message::Answer { id, reply }) => self.on_answer(client, id, reply),
                    _ => {}
                }
            }
            Event::Member(timer) => {
                self.trace.note(now, format_args!("{timer:?}"));
                self.members.on_timer(now, timer, &mut self.network, &mut out);
            }
            Event::Next { client } => self.begin(client),
            Event::Timeout { client, id } => self.on_timeout(client, id),
            Event::Fault if self.chaos => {
                self.schedule_fault();
                match self.rng.below(6) {
                    0 => self.members.forget_leader(now, &mut self.network, &mut out),
                    1 => self.members.replace_some(now, &mut out),
                    2 => self.members.jump_some(now, &mut out),
                    _ => self.members.fail(now, &mut self.network, &[], &mut out),
                }
            }
            Event::Fault => {}
        }
        self.apply_effects(out);
    }

    fn apply_effects(&mut self, out: Out) {
        for (at, timer) in out.wake {
            self.queue.push(at, Event::Member(timer));
        }
        for (from, to, message) in out.send {
            if let Message::Answer {
                reply: Ok(Reply::Timestamps { last, .. }),
                ..
            } = &message
            {
                let ahead_ms = last.physical_ms().saturating_sub(true_wall(self.queue.now()).0);
                self.ahead_ms_max = self.ahead_ms_max.max(ahead_ms);
            }
            self.send(from, to, message);
        }
    }

    fn send(&mut self, from: Node, to: Node, message: Message) {
        let repeatable = matches!(message, Message::Group(_));
        for at in self.network.send(self.queue.now(), from, to, repeatable) {
            let message = message.clone();
            self.queue.push(at, Event::Deliver { from, to, message });
        }
    }

    fn heal(&mut self) {
        self.chaos = false;
        self.network.reconnect_all();
        self.network.options = NetworkOptions::healthy();
        let mut out = Out::default();
        self.members.heal(self.queue.now(), &mut out);
        self.apply_effects(out);
    }

    fn schedule_fault(&mut self) {
        let after = self.rng.exponential(FAULT_EVERY);
        self.after(after, Event::Fault);
    }

    fn after(&mut self, span: Duration, event: Event) {
        self.queue.push(self.queue.now() + span, event);
    }
}

/// Builds a client's request.
fn request(ask: RequestKind) -> Request {
    match ask {
        RequestKind::Timestamp => Request::Tso { count: 1 },
        RequestKind::Ids => Request::AllocIds { count: 3 },
    }
}
