//! [`TableClient`]: the only user of a range of raw or transactional keys, which it checks against an exact model.
//!
//! The client writes, deletes ranges and ingests files, one operation at a time, and compares every read with its `model`.
//!
//! # Why the model is exact
//!
//! Each request carries a deadline, after which no store proposes it. The client waits for a response or for that deadline, and
//! repeats the request until it succeeds. An earlier attempt is therefore either in the Raft log before the successful one, or is
//! never applied. All requests are idempotent.

pub mod message;
mod model;
mod operations;
mod session;
pub mod table;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use base::MonoTime;

use self::operations::Operations;
use self::session::Session;
use self::table::Table;
use crate::counts::Counts;
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;
use crate::txn_client::gc::Pins;
use crate::txn_client::program::{self, Port, Program};

/// How often an idle client checks for a new goal.
const IDLE_POLL: Duration = Duration::from_millis(100);

/// What a client does after its current operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Goal {
    /// Random operations.
    #[default]
    Work,
    /// Read the whole table, then stop.
    Verify,
    Stop,
}

/// What the world must do for a client.
pub struct Out {
    pub send: Vec<(Node, Message)>,
    /// Timers, each with the number to pass to [`TableClient::on_wake`].
    pub wake: Vec<(Duration, u64)>,
    /// A response that contradicts the model.
    pub violation: Option<String>,
}

pub struct TableClient {
    pub table: Table,
    port: Port,
    program: Program<()>,
    status: Rc<Status>,
}

/// Shared between a client and its program.
#[derive(Default)]
struct Status {
    goal: Cell<Goal>,
    has_stopped: Cell<bool>,
    has_progressed: Cell<bool>,
    counts: RefCell<Counts>,
}

impl Status {
    fn count(&self, site: &'static str, count: usize) {
        self.counts.borrow_mut().add_many(site, count as u64);
    }
}

impl TableClient {
    /// `think` is the mean pause between two operations. The client starts at its first [`TableClient::on_wake`].
    pub fn new(table: Table, think: Duration, pins: Pins, mut rng: Rng) -> TableClient {
        let (port, status) = (Port::default(), Rc::<Status>::default());
        let session = Session::new(table.clone(), port.clone(), Rng::stream(rng.seed(), "session"));
        let operations = Operations::new(session, pins, status.clone(), rng);
        TableClient {
            table,
            program: Box::pin(run(operations, think, port.clone(), status.clone())),
            port,
            status,
        }
    }

    pub fn set_goal(&self, goal: Goal) {
        self.status.goal.set(goal);
        self.status.has_stopped.set(false);
    }

    pub fn has_stopped(&self) -> bool {
        self.status.has_stopped.get()
    }

    pub fn reset_progress(&self) {
        self.status.has_progressed.set(false);
    }

    /// Returns true if an operation has completed since [`TableClient::reset_progress`].
    pub fn has_progressed(&self) -> bool {
        self.status.has_progressed.get()
    }

    pub fn counts(&self) -> Counts {
        self.status.counts.borrow().clone()
    }

    pub fn on_message(&mut self, now: MonoTime, message: Message) -> Out {
        match &message {
            Message::Timestamp { id, .. } => self.port.arrive(*id, message),
            Message::TableResponse(response) => self.port.arrive(response.id, message),
            Message::Located { .. } => self.port.arrive_located(&message),
            other => panic!("{} is not for a table client", other.name()),
        }
        self.step(now)
    }

    pub fn on_wake(&mut self, now: MonoTime, number: u64) -> Out {
        self.port.on_wake(number);
        self.step(now)
    }

    fn step(&mut self, now: MonoTime) -> Out {
        self.port.set_now(now);
        let ended = program::step(&mut self.program);
        assert!(ended.is_none(), "the program of a table client never ends");
        Out {
            send: self.port.take_sends(),
            wake: self.port.take_wakes(),
            violation: self.port.take_violation(),
        }
    }
}

async fn run(mut operations: Operations, think: Duration, port: Port, status: Rc<Status>) {
    operations.load().await;
    loop {
        match status.goal.get() {
            Goal::Work => {
                operations.run_random().await;
                status.has_progressed.set(true);
                operations.pause(think).await;
            }
            Goal::Verify => {
                operations.verify().await;
                status.goal.set(Goal::Stop);
            }
            Goal::Stop => {
                status.has_stopped.set(true);
                port.sleep(IDLE_POLL).await;
            }
        }
    }
}
