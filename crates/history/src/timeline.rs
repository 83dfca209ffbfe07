//! [`Timeline`]: every state that a cluster's keys have had, by timestamp. It is pure.
//!
//! A client takes a timestamp before a write, repeats the write until it is acknowledged, and takes another timestamp. The write
//! has then taken effect once, somewhere in that [`Window`]. No two writes of a key overlap, so only the writes in flight are
//! uncertain:
//!
//! ```text
//! timestamps   10      20      30      40
//! writes       [a=1 b=1]       [a=2 b=2]
//! ```
//!
//! A snapshot at 25 must be `a=1 b=1`. One at 35 may also be `a=2 b=2`, but `a=2 b=1` is half a transaction.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use anyhow::{Result, bail};
use base::Ts;

/// The size of a report: the keys that it describes, and the writes that it lists for each.
const KEYS_REPORTED: usize = 6;
const WRITES_REPORTED: usize = 6;

/// The name of a value, or `None` for an absent key.
pub type Value = Option<String>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Raw,
    Txn,
}

/// The names of values, by key.
pub type State = BTreeMap<String, String>;

type Borrowed<'a> = BTreeMap<&'a str, &'a str>;

/// The timestamps from `from` to `to`, both inclusive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    pub from: Ts,
    pub to: Ts,
}

#[derive(Clone, Debug)]
pub struct Write {
    pub author: &'static str,
    pub kind: Kind,
    pub changes: BTreeMap<String, Value>,
    pub visibility: Visibility,
    pub window: Window,
}

/// What a reader may see of a write in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// All of its changes or none.
    Atomic,
    /// Any of its changes.
    PerKey,
    /// Its keys may hold anything meanwhile, but no snapshot shows that.
    Restore,
}

/// What a reader is promised about the keys with a prefix.
#[derive(Clone, Copy, Debug)]
pub struct View {
    pub kind: Kind,
    pub prefix: &'static str,
    pub window: Window,
    pub consistency: Consistency,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consistency {
    /// All keys are as they were at one time in the window.
    Snapshot,
    /// Each key is as it was at some time in the window.
    PerKey,
}

#[derive(Clone, Debug, Default)]
pub struct Timeline {
    /// The writes of each key are in order.
    writes: Vec<Write>,
    /// Prefixes, and the times at which the cluster may be unable to read them.
    breaks: Vec<(&'static str, Window)>,
}

impl Window {
    pub fn new(from: Ts, to: Ts) -> Window {
        Window { from, to }
    }

    pub fn at(ts: Ts) -> Window {
        Window::new(ts, ts)
    }

    pub fn up_to(ts: Ts) -> Window {
        Window::new(Ts(0), ts)
    }

    pub fn contains(self, ts: Ts) -> bool {
        self.from <= ts && ts <= self.to
    }

    pub fn overlaps(self, other: Window) -> bool {
        self.from <= other.to && other.from <= self.to
    }
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.from == self.to {
            write!(f, "at {}", self.from)
        } else {
            write!(f, "between {} and {}", self.from, self.to)
        }
    }
}

impl View {
    /// Raw keys have no snapshots, so they are consistent with each other only at an exact time.
    pub fn new(kind: Kind, prefix: &'static str, window: Window) -> View {
        let is_snapshot = kind == Kind::Txn || window.from == window.to;
        View {
            kind,
            prefix,
            window,
            consistency: if is_snapshot {
                Consistency::Snapshot
            } else {
                Consistency::PerKey
            },
        }
    }

    pub fn with(self, consistency: Consistency) -> View {
        View { consistency, ..self }
    }
}

impl Timeline {
    pub fn add(&mut self, write: Write) {
        self.writes.push(write);
    }

    pub fn add_break(&mut self, prefix: &'static str, window: Window) {
        self.breaks.push((prefix, window));
    }

    /// Returns true if the cluster may reject a read of these keys at a time in `window`.
    pub fn is_broken(&self, prefix: &str, window: Window) -> bool {
        let mut overlapping = self.breaks.iter().filter(|(_, times)| times.overlaps(window));
        overlapping.any(|(broken, _)| broken.starts_with(prefix) || prefix.starts_with(*broken))
    }

    /// Fails unless the view allows `found`. The error has the history of the keys that differ.
    pub fn check(&self, view: View, found: &State) -> Result<()> {
        let (before, during) = self.split(view);
        // Between the starts of two writes, the allowed states only become fewer.
        let starts = during.iter().map(|write| write.window.from);
        let times = starts.filter(|ts| view.window.contains(*ts)).chain([view.window.from]);
        let candidates = times.map(|ts| differences(view, before.clone(), &during, ts, found));
        let wrong = match view.consistency {
            Consistency::Snapshot => candidates.min_by_key(|keys| keys.len()),
            Consistency::PerKey => candidates.reduce(|all, keys| &all & &keys),
        };
        let wrong = wrong.unwrap_or_default();
        if wrong.is_empty() {
            return Ok(());
        }
        let histories = wrong
            .iter()
            .take(KEYS_REPORTED)
            .map(|key| self.describe(view, key, found.get(key)));
        bail!(
            "the {:?} keys with the prefix {:?} are in no state that they had {} (consistency: {:?}); {wrong:?} differ from the \
             closest one{}",
            view.kind,
            view.prefix,
            view.window,
            view.consistency,
            histories.collect::<String>()
        )
    }

    /// Returns the state that the writes before the view's window have left, and the writes that overlap it.
    fn split(&self, view: View) -> (Borrowed<'_>, Vec<&Write>) {
        let (mut before, mut during) = (Borrowed::new(), Vec::new());
        for write in self.writes.iter().filter(|write| write.kind == view.kind) {
            if write.window.to < view.window.from {
                write.apply(view, &mut before);
            } else if write.window.from <= view.window.to {
                during.push(write);
            }
        }
        (before, during)
    }

    /// Lists the key's latest writes up to the end of the window, and every write of the value that was found.
    fn describe(&self, view: View, key: &str, found: Option<&String>) -> String {
        let writes = self.writes.iter().filter(|write| write.kind == view.kind);
        let writes = Vec::from_iter(writes.filter_map(|write| Some((write, write.changes.get(key)?.as_ref()))));
        let end = writes.partition_point(|(write, _)| write.window.from <= view.window.to);
        let mut text = format!("\n  {key} is {found:?}, and was set");
        for (index, (write, value)) in writes.into_iter().enumerate() {
            if (end.saturating_sub(WRITES_REPORTED)..end).contains(&index) || (found.is_some() && value == found) {
                text += &format!("\n    to {value:?} by {} {}", write.author, write.window);
            }
        }
        text
    }
}

impl Write {
    fn changes_in(&self, view: View) -> Vec<(&str, Option<&str>)> {
        let selected = self.changes.iter().filter(|(key, _)| key.starts_with(view.prefix));
        selected.map(|(key, value)| (key.as_str(), value.as_deref())).collect()
    }

    fn apply<'a>(&'a self, view: View, state: &mut Borrowed<'a>) {
        for (key, value) in self.changes_in(view) {
            set(state, key, value);
        }
    }

    /// Applies as much of this write in flight as `found` shows and the view may show.
    fn apply_visible<'a>(&'a self, view: View, state: &mut Borrowed<'a>, found: &'a State) {
        let read = |key: &str| -> Option<&'a str> { found.get(key).map(String::as_str) };
        let changes = self.changes_in(view);
        let is_whole = changes.iter().all(|(key, value)| read(key) == *value);
        for (key, value) in changes {
            let is_visible = match (self.visibility, view.consistency) {
                (Visibility::Restore, Consistency::PerKey) => true,
                (Visibility::PerKey, _) | (Visibility::Atomic, Consistency::PerKey) => read(key) == value,
                (Visibility::Atomic | Visibility::Restore, _) => is_whole,
            };
            if is_visible {
                set(state, key, read(key));
            }
        }
    }
}

/// Returns the keys in which `found` differs from the closest state at `ts`. `state` is the one before `writes`.
fn differences<'a>(view: View, mut state: Borrowed<'a>, writes: &[&'a Write], ts: Ts, found: &'a State) -> BTreeSet<String> {
    for &write in writes {
        if write.window.to < ts {
            write.apply(view, &mut state);
        } else if write.window.from <= ts {
            write.apply_visible(view, &mut state, found);
        }
    }
    let keys = state.keys().copied().chain(found.keys().map(String::as_str));
    keys.filter(|key| state.get(*key).copied() != found.get(*key).map(String::as_str))
        .map(str::to_owned)
        .collect()
}

fn set<'a>(state: &mut Borrowed<'a>, key: &'a str, value: Option<&'a str>) {
    match value {
        Some(value) => state.insert(key, value),
        None => state.remove(key),
    };
}

#[cfg(test)]
mod tests;
