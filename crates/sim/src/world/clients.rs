//! Schedules the operations of single-key clients, and records them in the history.

use std::time::Duration;

use base::MonoTime;
use engine::kv::Error;
use history::{Kind, Op, Record};

use super::{Event, Failure, World};
use crate::client::{Client, Ended, Out, Timeouts};
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;
use crate::table_client::{self, TableClient};
use crate::workload::LETTERS;

/// The share of operations before which a client's region cache is reset to the state before the initial split.
const STALE_CACHE_SHARE: f64 = 0.02;
/// The longest mean pause of a client that must show progress. It draws its keys at random, so a slower one could miss a letter.
pub(super) const PROGRESS_THINK_MAX: Duration = Duration::from_millis(500);

pub(super) struct ClientSlot {
    client: Client,
    rng: Rng,
    /// The process number in the history. It changes after each unknown outcome.
    process: u64,
    think: Duration,
    goal: Goal,
    /// A bit for each key letter on which an operation has succeeded since the last [`World::expect_progress`].
    progress: u32,
    timestamp: Timestamp,
    /// The result of the last operation.
    last: Option<Record>,
}

/// What a client does next.
enum Goal {
    /// Run generated operations.
    Work,
    /// Start no more operations.
    Stop,
    /// Run these reads, and retry each until it succeeds.
    Read(Vec<Op>),
}

/// A client's timestamp requests, which run concurrently with its operations.
struct Timestamp {
    process: u64,
    asked: Option<(u64, MonoTime)>,
    next_id: u64,
}

/// The timeout of a timestamp request.
const TIMESTAMP_TIMEOUT: Duration = Duration::from_secs(1);

impl World {
    pub(super) fn add_clients(&mut self) {
        for id in 0..self.options.clients {
            let mut rng = Rng::stream(self.seed, &format!("client{id}"));
            // Mix short and long timeouts. A client with a long one still waits when a paused leader resumes.
            let attempt = Duration::from_millis(*rng.pick(&[300, 1000, 1000, 5000]));
            let sticky = rng.chance(self.options.sticky_clients);
            // A sticky client keeps sending new requests to the same leader, so that one is pending when that leader resumes.
            let operation = if sticky { attempt } else { attempt + Duration::from_secs(5) };
            let timeouts = Timeouts {
                attempt,
                operation,
                sticky,
            };
            let think = self.options.think.mul_f64(0.2 + 2.0 * rng.unit());
            let cached_regions = [self.unsplit_region.clone()];
            let client = Client::new(
                Rng::stream(self.seed, &format!("client{id} draws")),
                timeouts,
                self.options.replica_reads,
                &cached_regions,
            );
            let process = self.new_process();
            let timestamp = Timestamp {
                process: self.new_process(),
                asked: None,
                next_id: 0,
            };
            self.clients.push(ClientSlot {
                client,
                rng,
                process,
                think,
                goal: Goal::Work,
                progress: 0,
                timestamp,
                last: None,
            });
            self.queue.push(self.queue.now(), Event::ClientNext { client: id });
        }
    }

    pub(super) fn new_process(&mut self) -> u64 {
        self.next_process += 1;
        self.next_process - 1
    }

    pub(super) fn begin_operation(&mut self, id: u64) {
        self.ask_timestamp(id);
        let unsplit_region = self.unsplit_region.clone();
        let slot = &mut self.clients[id as usize];
        if !slot.client.is_idle() {
            return;
        }
        let op = match &mut slot.goal {
            Goal::Stop => return,
            Goal::Work => {
                let letter = *slot.rng.pick(&LETTERS);
                self.generator.next(&mut slot.rng, id, letter)
            }
            Goal::Read(left) => match left.last() {
                None => return,
                Some(op) => op.clone(),
            },
        };
        if matches!(slot.goal, Goal::Work) && slot.rng.chance(STALE_CACHE_SHARE) {
            slot.client.set_cached_regions(&[unsplit_region]);
            self.counts.add("request_with_stale_route");
        }
        self.begin_op(id, op);
    }

    fn begin_op(&mut self, id: u64, op: Op) {
        let process = self.clients[id as usize].process;
        self.record(process, Kind::Invoke, op.clone(), String::new(), String::new());
        let (now, mut out) = (self.queue.now(), Out::default());
        self.clients[id as usize].client.begin(now, op, &mut out);
        self.apply_client_effects(id, out);
    }

    pub(super) fn wake_client(&mut self, id: u64, number: u64) {
        let now = self.queue.now();
        let mut out = Out::default();
        self.clients[id as usize].client.on_wake(now, number, &mut out);
        self.apply_client_effects(id, out);
    }

    pub(super) fn client_message(&mut self, id: u64, message: Message) {
        let now = self.queue.now();
        let client = &mut self.clients[id as usize].client;
        let mut out = Out::default();
        match message {
            Message::Response(response) => {
                if let Err(error) = &response.result {
                    self.counts.add(error_counter(error));
                }
                client.on_response(now, response, &mut out);
            }
            Message::Located { region, leader } => client.on_located(region, leader, &mut out),
            Message::Timestamp { id: number, ts } => self.on_timestamp(id, number, ts.0),
            other => panic!("{} is not for a client", other.name()),
        }
        self.apply_client_effects(id, out);
    }

    fn apply_client_effects(&mut self, id: u64, out: Out) {
        for (to, message) in out.send {
            self.send(Node::Client(id), to, message);
        }
        for (after, number) in out.wake {
            self.queue
                .push(self.queue.now() + after, Event::ClientWake { client: id, number });
        }
        if let Some(ended) = out.ended {
            self.end_operation(id, ended);
        }
    }

    fn end_operation(&mut self, id: u64, ended: Ended) {
        let Ended { kind, op, node, reason } = ended;
        let letter = LETTERS.iter().position(|&letter| op.key().starts_with(letter));
        let process = self.clients[id as usize].process;
        self.counts.add(match kind {
            Kind::Ok => "operation_ok",
            Kind::Fail => "operation_failed",
            _ => "operation_unknown",
        });
        self.record(process, kind, op, node.map_or(String::new(), |node| node.to_string()), reason);
        self.clients[id as usize].last = self.history.records().last().cloned();
        if kind == Kind::Info {
            self.clients[id as usize].process = self.new_process();
        }
        let slot = &mut self.clients[id as usize];
        if kind == Kind::Ok {
            slot.progress |= letter.map_or(0, |letter| 1 << letter);
            if let Goal::Read(left) = &mut slot.goal {
                left.pop();
            }
        }
        let after = match slot.goal {
            Goal::Work => slot.rng.exponential(slot.think),
            Goal::Stop | Goal::Read(_) => Duration::ZERO,
        };
        self.queue.push(self.queue.now() + after, Event::ClientNext { client: id });
    }

    pub(super) fn record(&mut self, process: u64, kind: Kind, op: Op, node: String, reason: String) {
        let time_ns = self.queue.now().0;
        self.history.push(Record {
            process,
            kind,
            time_ns,
            node,
            op,
            reason,
        });
    }

    fn ask_timestamp(&mut self, id: u64) {
        let now = self.queue.now();
        let timestamp = &mut self.clients[id as usize].timestamp;
        let process = timestamp.process;
        if let Some((_, asked)) = timestamp.asked {
            if now.since(asked) < TIMESTAMP_TIMEOUT {
                return;
            }
            self.record(
                process,
                Kind::Info,
                Op::Timestamp { ts: None },
                String::new(),
                "the request timed out".into(),
            );
            self.clients[id as usize].timestamp.process = self.new_process();
        }
        let timestamp = &mut self.clients[id as usize].timestamp;
        timestamp.next_id += 1;
        timestamp.asked = Some((timestamp.next_id, now));
        let (process, number) = (timestamp.process, timestamp.next_id);
        self.record(
            process,
            Kind::Invoke,
            Op::Timestamp { ts: None },
            String::new(),
            String::new(),
        );
        self.send(Node::Client(id), Node::Pd, Message::AskTimestamp { id: number });
    }

    fn on_timestamp(&mut self, id: u64, number: u64, ts: u64) {
        let timestamp = &mut self.clients[id as usize].timestamp;
        if timestamp.asked.take_if(|(asked, _)| *asked == number).is_some() {
            let process = timestamp.process;
            self.counts.add("timestamp_allocated");
            self.record(
                process,
                Kind::Ok,
                Op::Timestamp { ts: Some(ts) },
                Node::Pd.to_string(),
                String::new(),
            );
        }
    }

    /// Resets the clients' progress, and speeds up the slow ones.
    pub fn expect_progress(&mut self) {
        self.forget_txn_progress();
        self.forget_app_progress();
        self.table_clients.values().for_each(TableClient::reset_progress);
        for slot in &mut self.clients {
            (slot.progress, slot.think) = (0, slot.think.min(PROGRESS_THINK_MAX));
        }
    }

    /// Lists the clients that have made no progress since the reset, with the key letters that they did not reach.
    pub fn without_progress(&self) -> Vec<String> {
        let missing = |slot: &ClientSlot| {
            LETTERS
                .iter()
                .enumerate()
                .filter(|(at, _)| slot.progress & (1 << at) == 0)
                .map(|(_, letter)| *letter)
                .collect::<String>()
        };
        if self.is_transactional() {
            let tables = self.table_clients.values().filter(|client| !client.has_progressed());
            let tables = tables.map(|client| format!("table {}", client.table.name));
            let others = tables.chain(self.apps_without_progress());
            return self.without_txn_progress().into_iter().chain(others).collect();
        }
        let named = self.clients.iter().enumerate().map(|(id, slot)| (id, missing(slot)));
        named
            .filter(|(_, letters)| !letters.is_empty())
            .map(|(id, letters)| format!("client{id} on keys {letters}"))
            .collect()
    }

    /// Runs one operation on an idle client and returns its result. This advances virtual time.
    pub fn perform(&mut self, id: u64, op: Op) -> Result<Record, Failure> {
        self.begin(id, op)?;
        self.end(id)
    }

    /// Starts one operation on an idle client.
    pub fn begin(&mut self, id: u64, op: Op) -> Result<(), Failure> {
        assert!(self.run_until_idle(id)?, "client {id} did not become idle");
        self.generator.know(op.key());
        self.begin_op(id, op);
        Ok(())
    }

    fn run_until_idle(&mut self, id: u64) -> Result<bool, Failure> {
        self.run_until(Duration::from_secs(60), move |world| {
            world.clients[id as usize].client.is_idle()
        })
    }

    /// Waits for a client's operation, and returns its result.
    pub fn end(&mut self, id: u64) -> Result<Record, Failure> {
        assert!(self.run_until_idle(id)?, "an operation exceeded its timeout");
        Ok(self.clients[id as usize]
            .last
            .clone()
            .expect("an operation that ended left a record"))
    }

    /// Makes idle clients resume their workload.
    pub fn resume_clients(&mut self) {
        self.set_txn_goals(true);
        self.set_table_goals(table_client::Goal::Work);
        self.set_app_goals(table_client::Goal::Work);
        for id in 0..self.clients.len() {
            if matches!(self.clients[id].goal, Goal::Stop) {
                self.clients[id].goal = Goal::Work;
                self.queue.push(self.queue.now(), Event::ClientNext { client: id as u64 });
            }
        }
    }

    /// Stops the clients from starting new operations.
    pub fn stop_clients(&mut self) {
        self.set_txn_goals(false);
        self.set_table_goals(table_client::Goal::Stop);
        self.set_app_goals(table_client::Goal::Stop);
        self.clients.iter_mut().for_each(|slot| slot.goal = Goal::Stop);
    }

    /// Distributes reads of all keys ever used among the clients.
    pub fn read_all(&mut self) {
        self.set_table_goals(table_client::Goal::Verify);
        self.set_app_goals(table_client::Goal::Verify);
        if self.is_transactional() {
            return self.read_all_in_transactions();
        }
        let mut shares = vec![Vec::new(); self.clients.len()];
        for (at, op) in self.generator.final_reads().into_iter().enumerate() {
            let client = at % shares.len();
            shares[client].push(op);
        }
        for (id, share) in shares.into_iter().enumerate() {
            self.clients[id].goal = Goal::Read(share);
            self.queue.push(self.queue.now(), Event::ClientNext { client: id as u64 });
        }
    }

    /// Whether all clients have finished their current and remaining work.
    pub fn clients_are_done(&self) -> bool {
        self.txn_clients_are_done()
            && self.apps_are_done()
            && self.table_clients.values().all(TableClient::has_stopped)
            && self.clients.iter().all(|slot| {
                slot.client.is_idle()
                    && match &slot.goal {
                        Goal::Work => false,
                        Goal::Stop => true,
                        Goal::Read(left) => left.is_empty(),
                    }
            })
    }
}

/// Returns the counter name for a region error.
pub(super) fn error_counter(error: &Error) -> &'static str {
    match error {
        Error::NotLeader { .. } => "rejected_not_leader",
        Error::RegionNotFound { .. } | Error::StoreNotMatch { .. } | Error::MismatchPeer { .. } => "rejected_wrong_peer",
        Error::EpochNotMatch { .. } | Error::KeyNotInRegion { .. } => "rejected_epoch",
        Error::StaleCommand => "rejected_stale_command",
        Error::FlashbackInProgress { .. } => "rejected_in_flashback",
        _ => "rejected_otherwise",
    }
}
