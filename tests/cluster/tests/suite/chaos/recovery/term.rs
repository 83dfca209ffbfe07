//! [`Term`]: the time during which one cluster is the primary, with the model of its keys. The writer shares it.
//!
//! Each term has its own timeline, because the timestamps of two clusters are unrelated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use anyhow::{Context, Result, anyhow, ensure};
use base::{Ts, WallTime};
use bytes::Bytes;
use client::KeyRange;
use parking_lot::Mutex;

use super::clock::{Clock, Sample};
use super::site::{Clients, Values};
use super::step::{self, QUIET_ZONE, Step, TIMED_ZONE};
use super::{KINDS, retry, wait};
use crate::chaos::model::Kind;
use crate::chaos::value;
use history::timeline::{Consistency, State, Timeline, View, Visibility, Window, Write};

/// No two terms use the same value.
const VALUES_PER_TERM: u64 = 1_000_000;
/// The second size is too long to be stored in a commit record.
const VALUE_BYTES: [usize; 2] = [30, 300];

pub struct Term {
    pub clients: Clients,
    pub timeline: Mutex<Timeline>,
    pub clock: Mutex<Clock>,
    /// The keys that the writer may write. It holds this lock during a write, and takes the others after it.
    pub writable: Mutex<Vec<String>>,
    pub is_over: AtomicBool,
    next_value: AtomicU64,
}

/// The past states that a backup, a log or a standby may hold.
#[derive(Clone)]
pub struct Origin {
    pub term: Arc<Term>,
    pub txn: Window,
    pub raw: Window,
    /// Transactions may show in part.
    pub is_torn: bool,
}

/// A command's replacement of the keys with a prefix.
pub struct Change {
    pub author: &'static str,
    pub prefix: &'static str,
    pub visibility: Visibility,
    pub window: Window,
}

/// A value of `--to-time`.
pub struct Moment {
    pub text: String,
    /// The timestamps that it may stand for, among those that were issued when it was chosen.
    pub window: Window,
    /// Set if the text is a time on the clock.
    time: Option<WallTime>,
}

impl Term {
    /// The writer may write nothing yet.
    pub fn start(clients: Clients, number: u64) -> Result<Arc<Term>> {
        let term = Term {
            clients,
            timeline: Mutex::default(),
            clock: Mutex::default(),
            writable: Mutex::default(),
            is_over: AtomicBool::new(false),
            next_value: AtomicU64::new(number * VALUES_PER_TERM),
        };
        term.mark()?;
        Ok(Arc::new(term))
    }

    /// Like [`retry`], but gives up when the term is over.
    pub fn until<T>(&self, what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
        let unless_over = || {
            if self.is_over.load(Relaxed) {
                Ok(None)
            } else {
                attempt().map(Some)
            }
        };
        retry(what, unless_over)?.ok_or_else(|| anyhow!("the cluster is no longer the primary"))
    }

    pub fn now(&self) -> Result<Ts> {
        let latest = self.clock.lock().latest();
        let sample = self.until("PD issues a timestamp", || {
            let asked = WallTime::now();
            let ts = wait(self.clients.txn.timestamp())?;
            let answered = WallTime::now();
            Ok(Sample { asked, ts, answered })
        })?;
        ensure!(sample.ts > latest, "PD issued {} after {latest}", sample.ts);
        self.clock.lock().record(sample);
        Ok(sample.ts)
    }

    /// Notes the end of a step.
    pub fn mark(&self) -> Result<()> {
        let now = self.now()?;
        self.clock.lock().mark(now);
        Ok(())
    }

    /// Chooses the past time of a step, as a timestamp or as a time on the clock.
    pub fn moment(&self, step: Step, is_on_clock: bool) -> Result<Moment> {
        let clock = self.clock.lock();
        if !is_on_clock {
            let ts = clock.past(step.back).ts;
            return Ok(Moment {
                text: ts.to_string(),
                window: Window::at(ts),
                time: None,
            });
        }
        // The present could be taken for the future.
        let time = clock.past(step.back.max(1)).answered;
        let window = clock.window_of(time);
        Ok(Moment {
            text: jiff::Timestamp::from_millisecond(time.0 as i64)?.to_string(),
            window: Window::new(window.from, window.to.min(clock.latest())),
            time: Some(time),
        })
    }

    /// Fails unless `ts`, which a command has reported, stands for the moment.
    pub fn check_moment(&self, moment: &Moment, ts: Ts) -> Result<()> {
        let window = moment.time.map_or(moment.window, |time| self.clock.lock().window_of(time));
        ensure!(
            window.contains(ts),
            "the command took {} for {ts}, but it was {window}",
            moment.text
        );
        Ok(())
    }

    /// Lets the writer write all its keys.
    pub fn resume_writer(&self) {
        *self.writable.lock() = keys_of_writer();
    }

    /// Returns once the write in flight is acknowledged.
    pub fn pause_writer(&self) {
        self.writable.lock().clear();
    }

    /// Keeps the writer away from some keys, as the manual asks before a restore.
    pub fn reserve(&self, prefix: &str) -> Result<()> {
        self.pause_writer();
        // A lock on another key would be rolled back if its primary key were deleted.
        let now = self.now()?;
        self.until("the locks are resolved", || {
            Ok(wait(self.clients.txn.resolve_locks(.., now))?)
        })?;
        let mut others = keys_of_writer();
        others.retain(|key| !key.starts_with(prefix));
        *self.writable.lock() = others;
        Ok(())
    }

    pub fn new_value(&self, key: &str) -> Bytes {
        let number = self.next_value.fetch_add(1, Relaxed);
        value::of(key, number, VALUE_BYTES[number as usize % VALUE_BYTES.len()]).into()
    }

    /// Adds a write to the timeline, and returns its number.
    pub fn record(&self, kind: Kind, values: &Values, change: &Change) -> usize {
        let name = |(key, value): (&String, &Option<Bytes>)| (key.clone(), value::name_of(key, value.as_ref()));
        self.timeline.lock().add(change.to_write(kind, values.iter().map(name)))
    }

    pub fn check(&self, view: View, found: &State) -> Result<()> {
        self.timeline.lock().check(view, found)
    }

    /// Reads the current state. Returns it with the view that it must satisfy.
    pub fn read(&self, kind: Kind, prefix: &'static str) -> Result<(State, View)> {
        let from = self.now()?;
        let mut found = self.until("the keys are readable", || {
            self.clients.scan(kind, KeyRange::prefix(prefix), from)
        })?;
        found.retain(|key, _| !key.starts_with(TIMED_ZONE));
        let to = if kind == Kind::Txn { from } else { self.now()? };
        Ok((found, View::new(kind, prefix, Window::new(from, to))))
    }

    /// Checks that a change has left a state of `origin`, and adds that state to the timeline. Returns the number of pairs.
    pub fn adopt(&self, kinds: &[Kind], change: &Change, origin: &Origin) -> Result<usize> {
        let mut pairs = 0;
        for &kind in kinds {
            let (found, _) = self.read(kind, change.prefix)?;
            let checked = origin.term.check(origin.view(kind, change.prefix), &found);
            checked.with_context(|| format!("{} has exited 0 with wrong data", change.author))?;
            let values = step::keys(change.prefix).into_iter().map(|key| {
                let value = found.get(&key).cloned();
                (key, value)
            });
            self.timeline.lock().add(change.to_write(kind, values));
            pairs += found.len();
        }
        Ok(pairs)
    }
}

impl Origin {
    pub fn new(term: &Arc<Term>, window: Window) -> Origin {
        Origin {
            term: term.clone(),
            txn: window,
            raw: window,
            is_torn: false,
        }
    }

    /// Returns true if each of its states has a key with this prefix.
    pub fn has_pairs(&self, prefix: &'static str) -> bool {
        let timeline = self.term.timeline.lock();
        KINDS.into_iter().any(|kind| timeline.has_pairs(self.view(kind, prefix)))
    }

    pub fn view(&self, kind: Kind, prefix: &'static str) -> View {
        let view = View::new(kind, prefix, if kind == Kind::Txn { self.txn } else { self.raw });
        if self.is_torn { view.with(Consistency::PerKey) } else { view }
    }
}

impl Change {
    pub fn to_write(&self, kind: Kind, changes: impl Iterator<Item = (String, Option<String>)>) -> Write {
        Write {
            author: self.author,
            kind,
            changes: changes.collect(),
            visibility: self.visibility,
            window: self.window,
        }
    }
}

fn keys_of_writer() -> Vec<String> {
    let mut keys = step::keys("");
    keys.retain(|key| !key.starts_with(QUIET_ZONE));
    keys
}
