//! Keys whose TTL runs out while a world runs: the [`Sessions`] of each step, and a restore of keys that have all expired.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::{ClusterLevel, Ts, WallTime};
use client::{ExactEntry, KeyRange, Mutation, ScanOptions};
use futures::TryStreamExt;
use rand::Rng;
use rand::rngs::StdRng;

use super::{On, World};
use crate::chaos::model::Kind;
use crate::chaos::model::timeline::Window;
use crate::chaos::recovery::operator::{Expect, Operator};
use crate::chaos::recovery::site::Clients;
use crate::chaos::recovery::step::Step;
use crate::chaos::recovery::term::Term;
use crate::chaos::recovery::{KINDS, retry, wait};

/// Both are in the timed zone.
const SESSIONS: &str = "ts";
const CARTS: &str = "tc";
const TTL_MS: Range<u64> = 2_000..45_000;
/// Each restart of PD moves the cluster's clock ahead by up to 3 s, and a standby writes raw keys with their remaining TTL.
const SLACK_MS: u64 = 12_000;
/// Doubled until a backup is faster.
const CART_TTL_MS_MIN: u64 = 3_000;

#[derive(Default)]
pub struct Sessions(Vec<Session>);

struct Session {
    kind: Kind,
    written: Window,
    /// Unix milliseconds. Its start is exact for a transactional key.
    expiry: Range<u64>,
    /// No restore or promotion can have removed it.
    is_certain: bool,
}

impl Sessions {
    /// Writes a new key of each kind.
    pub fn write(&mut self, term: &Term, random: &mut StdRng) -> Result<()> {
        for kind in KINDS {
            let from = term.now()?;
            let expiry = put(
                term,
                kind,
                &format!("{SESSIONS}{}", self.0.len()),
                random.random_range(TTL_MS),
            )?;
            self.0.push(Session {
                kind,
                written: Window::new(from, term.now()?),
                expiry,
                is_certain: true,
            });
        }
        Ok(())
    }

    pub fn on_replaced(&mut self) {
        for session in &mut self.0 {
            (session.written, session.is_certain) = (Window::at(Ts(0)), false);
        }
    }

    /// Checks that `clients` read the sessions of a time in `window`, less those that have expired since.
    pub fn check(&self, clients: &Clients, kind: Kind, window: Window) -> Result<()> {
        let (from, mut found) = (WallTime::now().0, read(clients, kind, SESSIONS)?);
        let to = WallTime::now().0;
        for (number, session) in self.0.iter().enumerate().filter(|(_, session)| session.kind == kind) {
            let (Session { written, expiry, .. }, found) = (session, found.remove(&format!("{SESSIONS}{number}")));
            let is_right = match found {
                None => !session.is_certain || window.from <= written.to || expiry.start < to + SLACK_MS,
                Some(exact) => {
                    written.from <= window.to
                        && from < expiry.end + SLACK_MS
                        && (kind == Kind::Raw || exact == Some(expiry.start))
                }
            };
            ensure!(
                is_right,
                "{kind:?} session {number}, written {written} until {expiry:?}, is {found:?} at {from} ms in the state {window}"
            );
        }
        ensure!(found.is_empty(), "nobody has written {found:?}");
        Ok(())
    }
}

impl World {
    /// A restore of only expired keys must leave the live ones, unless it revives them.
    pub(super) fn restore_expired(&mut self, index: usize, step: Step) -> Result<()> {
        let (term, prefix) = (self.tenants[index].term.clone(), self.new_name(CARTS) + "/");
        let ([old, new], kind) = (
            ["old", "new"].map(|name| format!("{prefix}{name}")),
            KINDS[step.back % KINDS.len()],
        );
        let (carts, kill, mut ttl_ms) = (|| read(&term.clients, kind, &prefix), self.kill.take(), CART_TTL_MS_MIN);
        let backup = loop {
            put(&term, kind, &old, ttl_ms)?;
            let backup = self.back_up(Some(index))?;
            if !carts()?.is_empty() {
                break backup;
            }
            ttl_ms *= 2;
        };
        retry("the cart expires", || {
            carts()?.is_empty().then_some(()).context("it is readable")
        })?;
        put(&term, kind, &new, 3_600_000)?;
        let line = format!("restore --from {} --prefix {prefix} --yes", backup.from);
        self.execute(On::Primary, &line, Expect::Failure, None)?;
        ensure!(carts()?.keys().eq([&new]), "a rejected restore has left {:?}", carts()?);

        self.kill = kill;
        let rows = self.execute(On::Primary, &format!("{line} --revive-expired"), Expect::Success, None)?;
        ensure!(
            rows.iter().flatten().any(|row| row["verified_pairs"] == 1),
            "expected one pair in {rows:?}"
        );
        ensure!(carts()? == [(old, None)].into(), "the restore has left {:?}", carts()?);
        self.tenants[index].promised = None;
        Ok(())
    }
}

/// Returns when the key expires.
fn put(term: &Term, kind: Kind, key: &str, ttl_ms: u64) -> Result<Range<u64>> {
    let (Clients { raw, txn }, mut expiry) = (&term.clients, WallTime::now().0 + ttl_ms);
    term.until("a key with a TTL is written", || {
        if kind == Kind::Raw {
            return Ok(wait(raw.put_with_ttl(
                key.to_owned(),
                "1",
                Duration::from_secs(ttl_ms / 1000),
            ))?);
        }
        // Only the binary of an older release has a lower level.
        if wait(txn.pd().cluster_level())? < ClusterLevel::V0_5 {
            expiry = expiry.next_multiple_of(1000);
        }
        let _has_no_checks = wait(txn.apply(Vec::new(), vec![Mutation::put(key.to_owned(), "1").until_ms(expiry)]))?;
        Ok(())
    })?;
    Ok(expiry..WallTime::now().0 + ttl_ms)
}

/// Returns the keys with a prefix, and the expiries of transactional ones.
fn read(clients: &Clients, kind: Kind, prefix: &str) -> Result<BTreeMap<String, Option<u64>>> {
    retry("the keys with a TTL are readable", || {
        let (range, now) = (KeyRange::prefix(prefix.to_owned()), wait(clients.txn.timestamp())?);
        if kind == Kind::Raw {
            return Ok(clients.scan(kind, range, now)?.into_keys().map(|key| (key, None)).collect());
        }
        let name = |found: ExactEntry| (String::from_utf8_lossy(&found.entry.key).into_owned(), found.expires_at_ms);
        Ok(wait(
            clients
                .txn
                .snapshot(now)
                .scan_exact_entries(range, ScanOptions::default())
                .map_ok(name)
                .try_collect(),
        )?)
    })
}
