//! [`Update`]: a write with `run` or `apply`, which also increments a counter and gives its values expiries.
//!
//! An increment is not safe to repeat, so a failed update is sent again only once its outcome is known. The counter then shows
//! whether that outcome was true.
//!
//! Expiries are part of the values' names in the model, so every copy must keep them. No key expires while a world runs, which
//! makes the model independent of time. Instead, some values have already expired when they are written. They must act as
//! deletes, before and after the sweep.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use base::apply::{decode_counter, encode_counter};
use base::{Ts, WallTime};
use bytes::Bytes;
use client::{Applied, Check, Error, Hint, KeyRange, Mutation, Outcome, RunOptions, Transaction, TxnClient};
use rand::RngExt;
use rand::rngs::StdRng;

use super::site::{DEADLINE, Values, named};
use super::step::{COUNTER, EXPIRED_ZONE};
use super::term::Term;
use super::wait;
use crate::chaos::model::{Kind, Value};
use history::timeline::{State, View, Window};

/// An expiry in the past. All expiries here are Unix milliseconds.
pub const EXPIRED: u64 = 1000;
/// Longer than a world runs, but shorter than the hour that a recovery of PD skips.
const TTL_MS: u64 = 55 * 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    Run,
    Apply,
}

pub struct Update {
    method: Method,
    /// The new value and expiry by key. `None` deletes the key.
    writes: BTreeMap<String, Option<(Bytes, Option<u64>)>>,
    /// The counter before the update, or `None` if the update leaves it alone.
    count: Option<i64>,
}

impl Update {
    /// The caller must keep other writers away from the keys, and from the counter if `may_count` is set.
    pub fn draw(term: &Term, method: Method, values: Values, may_count: bool, random: &mut StdRng) -> Result<Update> {
        let (mut writes, later) = (BTreeMap::new(), WallTime::now().0 + TTL_MS);
        for (key, value) in values {
            let expires_at = match random.random_range(0..6) {
                0 if key.starts_with(EXPIRED_ZONE) => Some(EXPIRED),
                1 => Some(later),
                0..3 => Some(later.next_multiple_of(1000)),
                _ => None,
            };
            writes.insert(key, value.map(|value| (value, expires_at)));
        }
        let count = may_count.then(|| read_counter(term)).transpose()?;
        Ok(Update { method, writes, count })
    }

    /// Returns the names of the values that the update leaves.
    pub fn changes(&self) -> BTreeMap<String, Value> {
        let mut changes = BTreeMap::new();
        for (key, write) in &self.writes {
            let live = write.as_ref().filter(|(_, expires_at)| *expires_at != Some(EXPIRED));
            let name = live.map(|(value, expires_at)| named(key.as_bytes(), value, *expires_at).1);
            changes.insert(key.clone(), name);
        }
        if let Some(count) = self.count {
            let (key, name) = named(COUNTER.as_bytes(), &encode_counter(count + 1), None);
            changes.insert(key, Some(name));
        }
        changes
    }

    /// Repeats the update until it is committed.
    pub fn commit(&self, term: &Term) -> Result<()> {
        let what = format!("{:?} commits {:?}", self.method, self.writes.keys());
        term.until(&what, || match self.attempt(term) {
            Ok(Ok(())) => Ok(Ok(())),
            Ok(Err(error)) => Err(error.into()),
            Err(violation) => Ok(Err(violation)),
        })?
    }

    /// The outer error is a violation. After the inner one, the update may be repeated.
    fn attempt(&self, term: &Term) -> Result<Result<(), Error>> {
        let client = &term.clients.txn;
        let sent = match self.method {
            Method::Run => self.run(client),
            Method::Apply => self.apply(client)?,
        };
        let Err(error) = sent else { return Ok(Ok(())) };
        let outcome = match error.token() {
            Some(token) => term.until("the outcome is known", || Ok(wait(client.outcome(token))?))?,
            None if error.hint() == Hint::Undetermined => bail!("an unknown commit has no token: {error:?}"),
            None => Outcome::RolledBack,
        };
        let mut is_committed = matches!(outcome, Outcome::Committed(_));
        if let Some(before) = self.count {
            let count = read_counter(term)?;
            is_committed |= outcome == Outcome::TooOld && count != before;
            ensure!(
                count == before + i64::from(is_committed),
                "the counter went from {before} to {count}, but the outcome is {outcome:?} after {error:?}"
            );
        }
        Ok(if is_committed { Ok(()) } else { Err(error) })
    }

    fn run(&self, client: &TxnClient) -> Result<(), Error> {
        let options = RunOptions {
            deadline: DEADLINE,
            ..RunOptions::default()
        };
        let function = async |txn: &mut Transaction| {
            if self.count.is_some() {
                let count = txn.get(COUNTER).await?.map_or(Ok(0), |value| decode_counter(&value));
                let count = count.expect("the counter is numeric");
                txn.put(COUNTER, encode_counter(count + 1)).await?;
            }
            for (key, write) in self.writes.clone() {
                match write {
                    Some((value, Some(expires_at))) => txn.put_until_ms(key, value, expires_at).await?,
                    Some((value, None)) => txn.put(key, value).await?,
                    None => _ = txn.delete_range(KeyRange::key(key)).await?,
                }
            }
            Ok::<_, Error>(())
        };
        wait(client.run_with(options, function)).map(drop)
    }

    fn apply(&self, client: &TxnClient) -> Result<Result<(), Error>> {
        let mutation = |(key, write): (String, Option<(Bytes, Option<u64>)>)| match write {
            Some((value, Some(expires_at))) => Mutation::put(key, value).until_ms(expires_at),
            Some((value, None)) => Mutation::put(key, value),
            None => Mutation::delete(key),
        };
        let mut mutations = Vec::from_iter(self.writes.clone().into_iter().map(mutation));
        mutations.extend(self.count.map(|_| Mutation::add(COUNTER, 1)));
        let checks = Vec::from_iter(self.count.filter(|count| *count > 0).map(|_| Check::exists(COUNTER)));
        let expected = Vec::from_iter(self.count.map(|count| count + 1));
        match wait(client.apply(checks, mutations)) {
            Ok(Applied::Committed { counters, .. }) if counters == expected => Ok(Ok(())),
            Ok(applied) => bail!("a batch has returned {applied:?}, expected the counters {expected:?}"),
            Err(error) => Ok(Err(error)),
        }
    }
}

/// Returns the counter, which must be one that the model allows.
fn read_counter(term: &Term) -> Result<i64> {
    // A recovery of PD can make a recent timestamp unreadable, so each attempt takes a new one.
    let (ts, entry) = term.until("the counter is readable", || {
        let ts: Ts = term.now()?;
        Ok((ts, wait(term.clients.txn.snapshot(ts).get_exact_entry(COUNTER))?))
    })?;
    let found = State::from_iter(
        entry
            .iter()
            .map(|exact| named(&exact.entry.key, &exact.entry.value, exact.expires_at_ms)),
    );
    let checked = term.check(View::new(Kind::Txn, COUNTER, Window::at(ts)), &found);
    checked.context("the counter is wrong")?;
    let Some(exact) = entry else { return Ok(0) };
    decode_counter(&exact.entry.value).context("the counter is not numeric")
}
