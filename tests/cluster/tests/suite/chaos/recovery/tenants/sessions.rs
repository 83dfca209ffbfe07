//! Keys whose TTL runs out while a world runs: the [`Sessions`] of each step, and a restore of keys that have all expired.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{Ts, WallTime};
use client::{Applied, ExactEntry, KeyRange, Mutation, ScanOptions, TxnClient, TxnOptions};
use futures::TryStreamExt;
use rand::RngExt;
use rand::rngs::StdRng;

use super::{On, World};
use crate::chaos::model::Kind;
use crate::chaos::recovery::operator::{Expect, Operator};
use crate::chaos::recovery::site::Clients;
use crate::chaos::recovery::step::Step;
use crate::chaos::recovery::term::Term;
use crate::chaos::recovery::update::EXPIRED;
use crate::chaos::recovery::{KINDS, retry, wait};
use history::timeline::Window;

/// All are in the timed zone.
const SESSIONS: &str = "ts";
const CARTS: &str = "tc";
/// Sorts before the others, so it is the primary key of their transactions.
const INDEX: &str = "ta";
const TTL_MS: Range<u64> = 2_000..45_000;
/// Each restart of PD moves the cluster's clock ahead by up to 3 s, and a standby writes raw keys with their remaining TTL.
const SLACK_MS: u64 = 12_000;
/// Only a backup that hangs takes this long.
const CART_TTL_MS: u64 = 60_000;

/// How a transactional key gets its expiry.
#[derive(Clone, Copy, Debug)]
enum Form {
    UntilSecond,
    Until,
    Batch,
    Counter,
    /// A second put keeps the expiry of the first.
    Kept,
    Transaction,
    /// The expiry is not yet known when the key is locked.
    TwoPhase,
}

const FORMS: [Form; 7] = [
    Form::UntilSecond,
    Form::Until,
    Form::Batch,
    Form::Counter,
    Form::Kept,
    Form::Transaction,
    Form::TwoPhase,
];

#[derive(Default)]
pub struct Sessions(Vec<Session>);

struct Session {
    kind: Kind,
    written: Window,
    expiry: Expiry,
    /// No restore or promotion can have removed it.
    is_certain: bool,
}

/// In Unix milliseconds.
#[derive(Debug)]
struct Expiry {
    bounds: Range<u64>,
    /// Of a transactional key, unless its write was repeated.
    exact: Option<u64>,
}

impl Sessions {
    /// Writes a new key of each kind.
    pub fn write(&mut self, term: &Term, random: &mut StdRng) -> Result<()> {
        for kind in KINDS {
            let from = term.now()?;
            let (key, ttl_ms) = (format!("{SESSIONS}{}", self.0.len()), random.random_range(TTL_MS));
            let expiry = put(term, kind, &key, ttl_ms, random)?;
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
                None => !session.is_certain || window.from <= written.to || expiry.bounds.start < to + SLACK_MS,
                Some(exact) => {
                    written.from <= window.to
                        && from < expiry.bounds.end + SLACK_MS
                        && (expiry.exact.is_none() || exact == expiry.exact)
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
        let (carts, kill) = (|| read(&term.clients, kind, &prefix), self.kill.take());
        put(&term, kind, &old, CART_TTL_MS, &mut self.random)?;
        let backup = self.back_up(Some(index))?;
        ensure!(!carts()?.is_empty(), "the backup has taken more than {CART_TTL_MS} ms");
        retry("the cart expires", || {
            carts()?.is_empty().then_some(()).context("it is readable")
        })?;
        put(&term, kind, &new, 3_600_000, &mut self.random)?;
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

fn put(term: &Term, kind: Kind, key: &str, ttl_ms: u64, random: &mut StdRng) -> Result<Expiry> {
    let (form, earliest, mut attempts) = (FORMS[random.random_range(0..FORMS.len())], WallTime::now().0 + ttl_ms, 0);
    let exact = term.until("a key with a TTL is written", || {
        attempts += 1;
        if kind == Kind::Txn {
            return wait(put_in_form(&term.clients.txn, form, key, ttl_ms)).map(Some);
        }
        let ttl = Duration::from_secs(ttl_ms / 1000);
        wait(term.clients.raw.put_with_ttl(key.to_owned(), "1", ttl))?;
        Ok(None)
    })?;
    let bounds = earliest..WallTime::now().0 + ttl_ms;
    let exact = exact.filter(|_| attempts == 1);
    Ok(Expiry { bounds, exact })
}

/// Returns the expiry. A TTL counts from the commit, by a clock that only the cluster knows, so that expiry is read back.
async fn put_in_form(client: &TxnClient, form: Form, key: &str, ttl_ms: u64) -> Result<u64> {
    let put = || Mutation::put(key.to_owned(), "1");
    let apply = async |mutation: Mutation| match client.apply(Vec::new(), vec![mutation]).await? {
        Applied::Committed { commit_ts, .. } => Ok(commit_ts),
        other => bail!("a batch without checks has returned {other:?}"),
    };
    let until = async |expiry: u64| apply(put().until_ms(expiry)).await.map(|_| expiry);
    let commit = async |options: TxnOptions| {
        let mut txn = client.begin(options);
        txn.put(INDEX, key.to_owned()).await?;
        txn.put_with_ttl_ms(key.to_owned(), "1", ttl_ms).await?;
        txn.commit().await?.context("the transaction has no commit timestamp")
    };
    let ts = match form {
        Form::UntilSecond => return until((WallTime::now().0 + ttl_ms).next_multiple_of(1000)).await,
        Form::Until => return until(WallTime::now().0 + ttl_ms).await,
        Form::Batch | Form::Kept => apply(put().with_ttl_ms(ttl_ms)).await?,
        Form::Counter => apply(Mutation::add(key.to_owned(), 1).with_ttl_ms(ttl_ms)).await?,
        Form::Transaction => commit(TxnOptions::default()).await?,
        Form::TwoPhase => commit(TxnOptions::two_phase()).await?,
    };
    let found = client.snapshot(ts).get_exact_entry(key.to_owned()).await?;
    if matches!(form, Form::Kept) {
        // If the key has expired meanwhile, it stays so.
        apply(put().keep_ttl().until_ms(EXPIRED)).await?;
    }
    found
        .and_then(|found| found.expires_at_ms)
        .context("the key has no expiry at its commit")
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
