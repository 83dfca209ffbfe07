//! [`Journal`]: what has happened in a run, for its report.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt;
use std::rc::Rc;

use base::runtime;

use crate::guarantee::Guarantee;
use crate::step::Action;

/// Clones share their contents.
#[derive(Clone, Default)]
pub struct Journal(Rc<RefCell<(Vec<String>, Counts)>>);

/// How often each action has had each outcome.
#[derive(Default)]
pub struct Counts(BTreeMap<&'static str, BTreeMap<&'static str, u64>>);

impl Journal {
    pub fn note(&self, text: impl fmt::Display) {
        let seconds = runtime::now().0 as f64 / 1e9;
        self.0.borrow_mut().0.push(format!("{seconds:8.3} {text}"));
    }

    pub fn count(&self, action: Action, outcome: &'static str) {
        self.0.borrow_mut().1.add(action.name(), outcome, 1);
    }

    pub fn count_check(&self, guarantee: Guarantee) {
        self.0.borrow_mut().1.add("(checks)", guarantee.name(), 1);
    }

    pub fn count_read(&self, outcome: &'static str) {
        self.0.borrow_mut().1.add("(reads)", outcome, 1);
    }

    pub fn take(&self) -> (Vec<String>, Counts) {
        self.0.take()
    }
}

impl Counts {
    pub fn merge(&mut self, other: &Counts) {
        for (action, outcomes) in &other.0 {
            outcomes.iter().for_each(|(outcome, count)| self.add(action, outcome, *count));
        }
    }

    /// Adds up an outcome over all actions.
    pub fn sum(&self, outcome: &str) -> u64 {
        self.0.values().filter_map(|outcomes| outcomes.get(outcome)).sum()
    }

    pub(crate) fn add(&mut self, action: &'static str, outcome: &'static str, count: u64) {
        *self.0.entry(action).or_default().entry(outcome).or_default() += count;
    }
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (action, outcomes) in &self.0 {
            let outcomes = Vec::from_iter(outcomes.iter().map(|(outcome, count)| format!("{count} {outcome}")));
            writeln!(f, "{action:>18}: {}", outcomes.join(", "))?;
        }
        Ok(())
    }
}
