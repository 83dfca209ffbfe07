//! [`Writer`]: the application, which writes transactions and raw keys in turn while the operator acts.
//!
//! Every value is unique, and a transaction changes several keys, usually in different regions. Half of one therefore matches no
//! state of the model. A write is repeated until it is acknowledged, so no outcome stays unknown. Half of the transactional
//! writes are [`Update`]s.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use base::Ts;
use client::TxnOptions;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;

use super::site::{SPLIT_KEYS, Values};
use super::step::COUNTER;
use super::term::{Change, Term};
use super::update::{Method, Update};
use super::{KINDS, TIMEOUT, pause};
use crate::chaos::model::Kind;
use history::timeline::{Visibility, Window};

const INTERVAL: Duration = Duration::from_millis(100);
const KEYS_PER_WRITE: usize = 3;

pub struct Writer {
    term: Arc<Term>,
    acknowledged: Arc<AtomicU64>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Writer {
    pub fn start(term: &Arc<Term>, seed: u64) -> Writer {
        let (term, acknowledged, runtime) = (term.clone(), Arc::new(AtomicU64::new(0)), Handle::current());
        Writer {
            term: term.clone(),
            acknowledged: acknowledged.clone(),
            thread: Some(base::thread::spawn("writer", move || {
                let _context = runtime.enter();
                run(&term, &acknowledged, &mut StdRng::seed_from_u64(seed))
            })),
        }
    }

    /// Waits for more acknowledged writes, of which there are at most ten per second.
    pub fn wait_for(&mut self, writes: u64) -> Result<()> {
        let goal = self.acknowledged.load(Relaxed) + writes;
        // The writer gives up sooner, and knows the cause.
        testkit::wait_until("the writer continues", 2 * TIMEOUT, || {
            if let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) {
                let result = thread.join().map_err(|_| anyhow!("the writer has panicked"))?;
                result.context("the writer has failed")?;
            }
            Ok((self.acknowledged.load(Relaxed) >= goal).then_some(()))
        })
    }

    /// Ends the term. A write in flight stays undetermined, so pause the writer first.
    pub fn stop(&mut self) {
        self.term.is_over.store(true, Relaxed);
        drop(self.thread.take().map(JoinHandle::join));
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns only an error, at the latest when the term is over.
fn run(term: &Term, acknowledged: &AtomicU64, random: &mut StdRng) -> Result<()> {
    loop {
        for kind in KINDS {
            pause(INTERVAL);
            let writable = term.writable.lock();
            if writable.is_empty() {
                drop(writable);
                // Later steps can then choose a time in the middle of this one.
                term.now()?;
            } else {
                write(term, kind, &writable, random)?;
                acknowledged.fetch_add(1, Relaxed);
            }
        }
    }
}

fn write(term: &Term, kind: Kind, writable: &[String], random: &mut StdRng) -> Result<()> {
    let mut keys = writable.to_vec();
    keys.retain(|key| kind == Kind::Raw || key != COUNTER);
    let number = if kind == Kind::Txn && random.random() {
        let may_count = keys.len() < writable.len();
        update(term, keys, may_count, random)?
    } else {
        overwrite(term, kind, &keys, random)?
    };
    let now = term.now()?;
    term.timeline.lock().on_acknowledged(number, now);
    Ok(())
}

/// Returns the number of the acknowledged write in the timeline.
fn overwrite(term: &Term, kind: Kind, keys: &[String], random: &mut StdRng) -> Result<usize> {
    let values = random_values(term, keys, random);
    let options = match random.random_range(0..3) {
        0 => TxnOptions::default(),
        1 => TxnOptions::two_phase(),
        _ => TxnOptions::pessimistic(),
    };
    let number = term.record(kind, &values, &in_flight(term, kind)?);
    let what = format!("a {kind:?} write of {:?} is acknowledged", values.keys());
    term.until(&what, || Ok(term.clients.write(kind, &values, &options)?))?;
    Ok(number)
}

/// Returns the number of the committed update in the timeline.
fn update(term: &Term, mut keys: Vec<String>, may_count: bool, random: &mut StdRng) -> Result<usize> {
    let method = if random.random() { Method::Run } else { Method::Apply };
    if method == Method::Apply && random.random() {
        // These keys share the counter's region, so the store evaluates the batch.
        keys.retain(|key| SPLIT_KEYS[0] <= key.as_str() && key.as_str() < SPLIT_KEYS[1]);
    }
    let values = random_values(term, &keys, random);
    let update = Update::draw(term, method, values, may_count, random)?;
    let write = in_flight(term, Kind::Txn)?.to_write(Kind::Txn, update.changes().into_iter());
    let number = term.timeline.lock().add(write);
    update.commit(term)?;
    Ok(number)
}

fn random_values(term: &Term, keys: &[String], random: &mut StdRng) -> Values {
    let keys = Vec::from_iter(keys.sample(random, KEYS_PER_WRITE));
    let mut values = Values::new();
    for key in keys {
        values.insert(key.clone(), random.random_ratio(5, 6).then(|| term.new_value(key)));
    }
    values
}

/// Describes a write that starts now.
fn in_flight(term: &Term, kind: Kind) -> Result<Change> {
    Ok(Change {
        author: "the writer",
        prefix: "",
        visibility: if kind == Kind::Txn {
            Visibility::Atomic
        } else {
            Visibility::PerKey
        },
        window: Window::new(term.now()?, Ts::MAX),
    })
}
