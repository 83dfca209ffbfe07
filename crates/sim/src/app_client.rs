//! Runs the real Rust client as an application would, beside the model of TiDB's client ([`crate::txn_client`]).
//!
//! Everything above the connections is production code: routing, retries, locks, the commit, `run`, `outcome` and `apply`.
//!
//! - [`link`] replaces the client's runtime and connections.
//! - [`generator`] draws the jobs, and [`job`] runs one.
//! - Some jobs are the other clients' scripts, on the same keys and in the same history. [`model`] checks the rest.

pub mod generator;
pub mod job;
pub mod link;
pub mod model;

use std::sync::Arc;

use base::{MonoTime, Ts};
use client::{Api, ClientOptions, TxnClient};
use futures::FutureExt;
use parking_lot::Mutex;

use self::job::{Job, Progress};
use self::link::{Link, LinkOptions};
use crate::counts::Counts;
use crate::message::Message;
use crate::network::Node;
use crate::rng::Rng;
use crate::store::Executor;

/// The effects of a client's step.
pub struct Out {
    pub send: Vec<(Node, Message)>,
    pub wake: Option<MonoTime>,
}

/// Why a client runs.
pub enum Input {
    Begin(Box<Job>, Arc<Mutex<Progress>>),
    Message(Message),
    Timer,
}

/// One process of an application. Dropping it is a crash.
pub struct AppClient {
    client: TxnClient,
    link: Arc<Link>,
    executor: Executor,
    /// The earliest timer that is scheduled.
    wake_at: Option<MonoTime>,
}

impl AppClient {
    pub fn start(now: MonoTime, api: Api, options: LinkOptions, rng: Rng) -> AppClient {
        let executor = Executor::new(now, rng);
        let link = Arc::new(Link::new(executor.runtime(), options));
        let _time = executor.enter(now);
        let _entered = client::simulator::enter(link.clone());
        let options = ClientOptions {
            api,
            ..ClientOptions::default()
        };
        let connected = TxnClient::connect(&["simulator"], options).now_or_never();
        AppClient {
            client: connected.expect("it sends no request").expect("the options are valid"),
            link,
            executor,
            wake_at: None,
        }
    }

    /// Runs tasks until nothing more can happen at `now`. `safe_point` is that of PD.
    pub fn step(&mut self, now: MonoTime, input: Input, safe_point: Ts, counts: &mut Counts) -> Out {
        let _time = self.executor.enter(now);
        let _entered = client::simulator::enter(self.link.clone());
        self.link.set_safe_point(safe_point);
        match input {
            Input::Begin(job, progress) => self.executor.spawn(job::run(self.client.clone(), *job, progress)),
            Input::Message(message) => self.link.on_message(message),
            Input::Timer => {}
        }
        self.executor.run(counts);
        let scheduled = self.wake_at.filter(|&at| at > now);
        let wake = self
            .executor
            .next_timer()
            .filter(|&next| scheduled.is_none_or(|at| next < at));
        self.wake_at = wake.or(scheduled);
        let send = self.link.take_sends();
        Out { send, wake }
    }
}
