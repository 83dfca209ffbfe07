//! Checks the transaction records in the stores. Each transaction must be committed on all its keys at one timestamp, or on none.

use std::collections::{BTreeMap, BTreeSet};

use base::Ts;
use bytes::Bytes;
use engine::{Cf, keys};
use history::{Op, Outcome, Txn};
use txn::{Key, Lock, Write, WriteKind};

use super::{Failure, World};

/// The stored records and locks of one transaction, by user key.
#[derive(Default)]
struct Records {
    committed: BTreeMap<Bytes, Ts>,
    rolled_back: BTreeSet<Bytes>,
    locked: BTreeSet<Bytes>,
}

impl World {
    /// Checks the transaction records on the leaders against each other and against the results that clients received.
    pub fn check_records(&self) -> Result<(), Failure> {
        if !self.is_transactional() {
            return Ok(());
        }
        let mut transactions: BTreeMap<Ts, Records> = BTreeMap::new();
        for region in self.region_ids() {
            let leader = self.leader(region).map(|(store, _)| store);
            let replica = leader.and_then(|store| self.replica(store, region));
            for (cf, key, value) in replica.into_iter().flat_map(|replica| replica.pairs) {
                let key = keys::region_key(&key);
                self.add_record(&mut transactions, cf, &key, &value)
                    .map_err(|error| violation(format!("{cf:?} {key:?}: {error}")))?;
            }
        }
        transactions
            .iter()
            .try_for_each(|(start_ts, records)| check_atomicity(*start_ts, records))?;
        let is_committed = |start_ts: &&Ts| {
            transactions
                .get(*start_ts)
                .is_some_and(|records| !records.committed.is_empty())
        };
        if let Some(start_ts) = self.apps.abandoned.iter().find(is_committed) {
            return Err(violation(format!(
                "transaction {start_ts} is committed, but `run` has repeated it"
            )));
        }
        for operation in self.history.all_operations()? {
            if let Op::Txn(txn) = &operation.op
                && let Some(start_ts) = txn.start_ts
            {
                let none = Records::default();
                let records = transactions.get(&Ts(start_ts)).unwrap_or(&none);
                let may_be_collected = Ts(start_ts) <= self.pins.collected();
                check_client_outcome(txn, operation.outcome, records, may_be_collected)?;
            }
        }
        Ok(())
    }

    /// The name of a key in the history, or `None` for the key of a table, which its own client checks.
    fn name_of(&self, key: &Key) -> txn::Result<Option<Bytes>> {
        let key = key.user()?;
        Ok((!self.is_table_key(&key)).then(|| key.slice(self.options.txn.key_prefix.len()..)))
    }

    fn add_record(&self, transactions: &mut BTreeMap<Ts, Records>, cf: Cf, key: &Bytes, value: &Bytes) -> txn::Result<()> {
        match cf {
            Cf::Lock => {
                let lock = Lock::decode(value)?;
                if !lock.is_pessimistic()
                    && let Some(key) = self.name_of(&Key::from_encoded(key.clone()))?
                {
                    transactions.entry(lock.start_ts).or_default().locked.insert(key);
                }
            }
            Cf::Write => {
                let ((key, commit_ts), write) = (Key::split(key)?, Write::decode(value)?);
                let Some(key) = self.name_of(&key)? else { return Ok(()) };
                if write.rolls_back() {
                    transactions.entry(commit_ts).or_default().rolled_back.insert(key.clone());
                }
                if write.kind != WriteKind::Rollback {
                    let records = transactions.entry(write.start_ts).or_default();
                    records.committed.insert(key, commit_ts);
                }
            }
            Cf::Default | Cf::Local | Cf::RawDefault | Cf::RawLock | Cf::RawWrite => {}
        }
        Ok(())
    }
}

fn check_atomicity(start_ts: Ts, records: &Records) -> Result<(), Failure> {
    let mut times: BTreeSet<Ts> = records.committed.values().copied().collect();
    if times.len() > 1 {
        return Err(violation(format!("transaction {start_ts} is committed at {times:?}")));
    }
    if let Some(commit_ts) = times.pop_first().filter(|commit_ts| *commit_ts <= start_ts) {
        return Err(violation(format!("transaction {start_ts} is committed at {commit_ts}")));
    }
    match records.rolled_back.first() {
        Some(key) if !records.committed.is_empty() => {
            let committed = records.committed.keys();
            Err(violation(format!(
                "transaction {start_ts} is rolled back on {key:?}, committed on {committed:?}"
            )))
        }
        _ => Ok(()),
    }
}

/// Checks a transaction's stored records against the result that its client received.
fn check_client_outcome(txn: &Txn, outcome: Outcome, records: &Records, may_be_collected: bool) -> Result<(), Failure> {
    let start_ts = txn.start_ts.unwrap_or_default();
    let missing = txn.writes.iter().map(|write| Bytes::copy_from_slice(write.key.as_bytes()));
    let missing: Vec<_> = missing
        .filter(|key| !may_be_collected && !records.committed.contains_key(key) && !records.locked.contains(key))
        .collect();
    let commit_ts = records.committed.values().next().map(|ts| ts.0);
    match outcome {
        Outcome::Failed if commit_ts.is_some() => Err(violation(format!("transaction {start_ts} failed, and is committed"))),
        Outcome::Ok if commit_ts.is_some() && txn.commit_ts.is_some() && commit_ts != txn.commit_ts => {
            let reported = txn.commit_ts;
            Err(violation(format!(
                "transaction {start_ts} is committed at {commit_ts:?}, but its client received {reported:?}"
            )))
        }
        Outcome::Ok if !missing.is_empty() => Err(violation(format!(
            "transaction {start_ts} is committed, but not on {missing:?}"
        ))),
        Outcome::Unknown if commit_ts.is_some() && !missing.is_empty() => Err(violation(format!(
            "transaction {start_ts} is committed in part, not on {missing:?}"
        ))),
        _ => Ok(()),
    }
}

fn violation(what: String) -> Failure {
    Failure::Records { what }
}
