//! The readers. Each [`Read`] must return a state that the history allows, or an error that a job or a role explains.
//!
//! They read at random while a command runs, and survey a cluster at each interruption and after each step. A reader can see the
//! result of a job before the model has learned that the job is done. A read that matches no state therefore fails the run only
//! once no restore, flashback or promotion is unfinished.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use base::Ts;
use bytes::Bytes;
use client::{ErrorCode, KeyRange, ScanOptions, Snapshot, TxnOptions};
use history::timeline::{Consistency, Kind, State, View, Window};
use pd::role::{Role, Roles};
use proto::ferrite_backup::Family;
use storage::ApiVersion;

use super::World;
use super::cluster::{Cluster, DEADLINE, KEYS, KINDS, collect, keys, name_of, zones};
use super::standbys::Phase;
use crate::guarantee::Guarantee;
use crate::process::below;
use crate::step::ZONES;

/// A request for keys that may be closed gives up after this time, so that a paused command keeps its lease.
const BRIEFLY: Duration = Duration::from_millis(50);
/// Outlasts a reconnection, and the locks of a dead client.
const PATIENTLY: Duration = Duration::from_secs(10);
/// One key of each region that the jobs usually leave.
const SPREAD: [&str; 3] = ["a0", "a3", "b3"];
/// A slow reader has one of this many latest timestamps.
const SAMPLES_BACK_MAX: usize = 16;

/// A read that has succeeded.
pub struct Read {
    cluster: usize,
    /// The cluster whose history must allow it.
    origin: usize,
    view: View,
    found: State,
    /// What a job or a role has promised to it, if any was involved.
    guarantee: Option<Guarantee>,
}

/// A get if `keys` is one key, and otherwise a scan of that prefix.
#[derive(Clone, Copy, Debug)]
struct Query {
    kind: Kind,
    keys: &'static str,
    /// The snapshot of a reader that has started earlier.
    earlier: Option<Ts>,
}

impl Query {
    fn new(kind: Kind, keys: &'static str) -> Query {
        let earlier = None;
        Query { kind, keys, earlier }
    }
}

impl World {
    pub(super) async fn read_somewhere(&mut self) -> Result<()> {
        let on = [self.turn.step.on, below(self.clusters.len())][below(2)];
        let cluster = &self.clusters[on];
        if !cluster.servers.is_running() {
            return Ok(());
        }
        if cluster.past.closure().is_some() && below(2) == 0 {
            return self.read_stale(on).await;
        }
        let (kind, samples) = (cluster.kinds()[below(cluster.kinds().len())], &cluster.past.samples);
        let (earlier, _) = samples[samples.len() - 1 - below(samples.len().min(SAMPLES_BACK_MAX))];
        let query = Query {
            kind,
            keys: ["", "", ZONES[below(ZONES.len())], KEYS[below(KEYS.len())]][below(4)],
            earlier: (kind == Kind::Txn && below(4) == 0).then_some(earlier),
        };
        self.read(on, query).await.map(drop)
    }

    /// Reads all that a cluster serves. A key that rejects reads as closed must reject writes too.
    pub(super) async fn survey(&mut self, on: usize) -> Result<()> {
        if !self.clusters[on].servers.is_running() {
            return Ok(());
        }
        for &kind in self.clusters[on].kinds() {
            if self.read(on, Query::new(kind, "")).await? {
                continue;
            }
            for key in SPREAD {
                let query = Query::new(kind, key);
                if !self.read(on, query).await? && self.clusters[on].accepts_write(kind, key).await? == Some(true) {
                    let checked = self.read(on, query).await?.then_some(());
                    let checked =
                        checked.with_context(|| format!("cluster {on} accepts writes next to the closed {kind:?} key {key}"));
                    self.require(self.guarantee_for(on, query).unwrap_or(Guarantee::ClosedJobs), checked)?;
                }
            }
        }
        self.read_stale(on).await
    }

    /// Checks the keys of a primary that PD does not report as being changed, and writes some.
    pub(super) async fn check_primary(&mut self, on: usize) -> Result<()> {
        let cluster = &mut self.clusters[on];
        cluster.forget_ended_change().await?;
        for zone in cluster.free_zones() {
            for &kind in cluster.kinds() {
                let found = cluster.read(kind, zone).await?;
                let checked = cluster
                    .past
                    .timeline
                    .check(View::new(kind, zone, Window::at(Ts::MAX)), &found);
                checked.map_err(|error| match kind {
                    Kind::Txn if cluster.has_had_locks => error.context(Guarantee::Settled),
                    _ => error,
                })?;
            }
        }
        cluster.has_had_locks &= cluster.kinds() != KINDS;
        cluster.write_something().await
    }

    /// Compares the reads with the history. Unless `is_final`, it keeps those that an unfinished job may still explain.
    pub(super) fn check_reads(&mut self, is_final: bool) -> Result<()> {
        let is_promoting = self
            .pair
            .is_some_and(|pair| matches!(pair.phase, Phase::Switching | Phase::Promoting));
        let may_wait = !is_final
            && (is_promoting || self.is_chain_promoting() || self.clusters.iter().any(|cluster| cluster.change.is_some()));
        for read in std::mem::take(&mut self.reads) {
            let checked = self.check_read(&read);
            let checked = checked.with_context(|| format!("cluster {} has served a state that never existed", read.cluster));
            match read.guarantee {
                _ if checked.is_err() && may_wait => self.reads.push(read),
                Some(guarantee) => self.require(guarantee, checked)?,
                None => checked?,
            }
        }
        Ok(())
    }

    /// Returns true if the keys were served, and false if they may be closed.
    async fn read(&mut self, on: usize, query: Query) -> Result<bool> {
        let guarantee = self.guarantee_for(on, query);
        let is_due = guarantee.is_some_and(|guarantee| self.expects(guarantee));
        let from = self.clusters[on].now().await?;
        let (cluster, ts) = (&self.clusters[on], query.earlier.unwrap_or(from));
        let mut outcome = self
            .ask(on, query, ts, if guarantee.is_some() { BRIEFLY } else { DEADLINE })
            .await;
        if is_due
            && outcome
                .as_ref()
                .is_err_and(|error| error.last_code().is_none() && !is_closed(error))
        {
            outcome = self.ask(on, query, ts, PATIENTLY).await;
        }
        let found = match outcome {
            Ok(found) => found,
            Err(error) => {
                let is_too_old = match error.last_code() {
                    Some(ErrorCode::BrokenHistory) => guarantee.is_some() || !cluster.past.is_unbroken_since(query.keys, ts),
                    Some(ErrorCode::BelowSafePoint) => ts <= cluster.past.collected,
                    _ => false,
                };
                let is_closed = is_closed(&error);
                let failure = Err(anyhow!(error).context(format!("cluster {on} has rejected {query:?} at {ts}")));
                match guarantee {
                    _ if is_too_old => self.journal.count_read("too old"),
                    Some(_) if is_closed => self.journal.count_read("closed"),
                    Some(guarantee) => self.require(guarantee, failure)?,
                    None => failure?,
                }
                return Ok(is_too_old);
            }
        };
        let window = match query.kind {
            Kind::Txn => Window::at(ts),
            Kind::Raw => Window::new(from, self.clusters[on].now().await?),
        };
        let cluster = &self.clusters[on];
        if let Some(closure) = cluster.past.closure()
            && cluster.has_role_on(query.kind, query.keys)
            && query.earlier.is_none()
        {
            let role = closure.role.name();
            let served = Err(anyhow!(
                "the {role} cluster {on} has served {query:?} to an ordinary reader: {found:?}"
            ));
            self.require(Guarantee::ClosedRoles, served)?;
        }
        self.journal.count_read("served");
        self.reads.push(Read {
            cluster: on,
            origin: on,
            view: View::new(query.kind, query.keys, window),
            found,
            guarantee,
        });
        Ok(true)
    }

    /// Gets one key that may be closed.
    pub(super) async fn read_key(&mut self, on: usize, kind: Kind, key: &'static str) -> Result<State> {
        let now = self.clusters[on].now().await?;
        Ok(self.ask(on, Query::new(kind, key), now, BRIEFLY).await?)
    }

    /// Returns the guarantee of the job or the role that may have closed the keys.
    fn guarantee_for(&self, on: usize, query: Query) -> Option<Guarantee> {
        let cluster = &self.clusters[on];
        match cluster.role {
            _ if cluster.is_changing(query.keys) => Some(Guarantee::ClosedJobs),
            _ if !cluster.has_role_on(query.kind, query.keys) => None,
            Role::Standby => Some(Guarantee::StandbyReads),
            Role::Fenced | Role::Primary => Some(Guarantee::ClosedRoles),
        }
    }

    async fn ask(&self, on: usize, query: Query, ts: Ts, deadline: Duration) -> Result<State, client::Error> {
        let (cluster, mut state) = (&self.clusters[on], State::new());
        let ranges = match query.keys {
            "" if self.shape.api == ApiVersion::V2 => Vec::from_iter(ZONES.map(|zone| (zone, KeyRange::prefix(zone)))),
            "" => vec![(ZONES[0], KeyRange::prefix(ZONES[0]).hull(&KeyRange::prefix(ZONES[1])))],
            keys => vec![(keys, KeyRange::prefix(keys))],
        };
        for (keys, range) in ranges {
            let (txn, raw) = cluster.clients(keys);
            let (snapshot, raw) = (txn.with_deadline(deadline).snapshot(ts), raw.with_deadline(deadline));
            let as_state = |value: Option<Bytes>| State::from_iter(value.map(|value| (keys.to_owned(), name_of(&value))));
            state.extend(match (query.kind, KEYS.contains(&keys)) {
                (Kind::Txn, true) => as_state(snapshot.get(self.shape.key(keys)).await?),
                (Kind::Raw, true) => as_state(raw.get(self.shape.key(keys)).await?),
                (Kind::Txn, false) => collect(snapshot.scan(range, ScanOptions::default())).await?,
                (Kind::Raw, false) => collect(raw.scan(range, ScanOptions::default())).await?,
            });
        }
        Ok(state)
    }

    /// Asks a standby or a fenced cluster for stale data, which must be exactly that of its recovery point.
    async fn read_stale(&mut self, on: usize) -> Result<()> {
        let cluster = &self.clusters[on];
        let Some(closure) = cluster.past.closure().filter(|_| cluster.kinds() == KINDS) else {
            return Ok(());
        };
        let keys = match self.shape.api {
            ApiVersion::V2 if closure.keys.is_empty() => ZONES[below(ZONES.len())],
            _ => closure.keys,
        };
        let (before, now) = (cluster.source_ts().await?, cluster.pd().timestamp().await?);
        let outcome = async {
            let (snapshot, mut state) = (cluster.recovery_point(keys).await?, State::new());
            for zone in zones(keys) {
                state.extend(collect(snapshot.scan(KeyRange::prefix(zone), ScanOptions::default())).await?);
            }
            anyhow::Ok(state)
        };
        let (outcome, after) = (outcome.await, cluster.source_ts().await?);
        let (origin, window, guarantee) = match cluster.past.as_standby.last().filter(|_| closure.role == Role::Standby) {
            Some(period) => (period.source, Window::new(before, after), Guarantee::StandbyReads),
            None => (on, Window::at(now), Guarantee::ClosedRoles),
        };
        let found = match outcome {
            Ok(found) => found,
            Err(error) => {
                // A keyspace has no valid state at a point inside its restore.
                let may_have_no_point = origin != on && (before == Ts(0) || after == Ts(0) || self.is_source_restored(on, keys));
                let checked = may_have_no_point.then_some(()).ok_or(error);
                return self.require(
                    guarantee,
                    checked.with_context(|| format!("cluster {on} has rejected a stale read")),
                );
            }
        };
        self.journal.count_read("stale");
        self.reads.push(Read {
            cluster: on,
            origin,
            view: View::new(Kind::Txn, keys, window),
            found,
            guarantee: Some(guarantee),
        });
        Ok(())
    }

    fn check_read(&self, read: &Read) -> Result<()> {
        let check = |view: View, found: &State| {
            if self.is_state_of_standby(read.origin, view, found) {
                return Ok(());
            }
            let past = &self.clusters[read.origin].past;
            let checked = past.timeline.check(view.with(Consistency::Snapshot), found);
            if past.as_standby.iter().any(|period| period.window.overlaps(view.window)) {
                return checked
                    .map_err(|_| anyhow!("neither it nor its source has had {found:?}, which was read {}", view.window));
            }
            checked
        };
        if read.view.kind == Kind::Txn {
            return check(read.view, &read.found);
        }
        // A raw scan reads one region after the other, but each key must be outside a restore.
        ensure!(
            read.found.keys().all(|key| KEYS.contains(&key.as_str())),
            "it has found {:?}",
            read.found
        );
        keys(read.view.prefix).try_for_each(|key| {
            let found = State::from_iter(read.found.get(key).map(|value| (key.to_owned(), value.clone())));
            check(View::new(Kind::Raw, key, read.view.window), &found)
        })
    }
}

impl Cluster {
    /// Deletes a neighbor of `key` that never exists. Returns `None` if that neither succeeds nor is rejected as closed in time.
    pub(super) async fn accepts_write(&self, kind: Kind, key: &str) -> Result<Option<bool>> {
        let deadline = if self.change.is_some() { BRIEFLY } else { DEADLINE };
        let ((txn, raw), key) = (self.clients(key), Bytes::from(format!("{key}-probe")));
        let outcome = match kind {
            Kind::Txn => {
                let txn = txn.with_deadline(deadline);
                txn.write([(key, None)].into(), TxnOptions::default()).await.map(drop)
            }
            Kind::Raw => raw.with_deadline(deadline).delete(key).await,
        };
        match outcome {
            Ok(()) => Ok(Some(true)),
            Err(error) if is_closed(&error) => Ok(Some(false)),
            Err(_) if self.change.is_some() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns its own timestamp at the recovery point of the transactional keys, or zero.
    pub(super) async fn own_point(&self) -> Result<Ts> {
        let roles = Roles::of(&self.jobs().await?);
        let entry = roles.entries().iter().find(|entry| entry.span.family() == Family::Txn);
        Ok(entry.map_or(Ts(0), |entry| Ts(entry.state.target_ts)))
    }

    /// Returns the source's timestamp at the recovery point of the transactional keys, or zero.
    async fn source_ts(&self) -> Result<Ts> {
        let roles = Roles::of(&self.jobs().await?);
        let entry = roles.entries().iter().find(|entry| entry.span.family() == Family::Txn);
        Ok(entry.map_or(Ts(0), |entry| Ts(entry.state.source_ts)))
    }

    /// Returns the snapshot that a reader of stale data gets. On API V2, `keys` is one zone.
    async fn recovery_point(&self, keys: &'static str) -> Result<Snapshot> {
        let (txn, _) = self.clients(keys.max(ZONES[0]));
        let range = match keys {
            "" => KeyRange::prefix(ZONES[0]).hull(&KeyRange::prefix(ZONES[ZONES.len() - 1])),
            _ => KeyRange::prefix(keys),
        };
        Ok(txn.recovery_point(range).await?)
    }
}

/// Returns true if a store has rejected a request because of a job or a role.
pub fn is_closed(error: &client::Error) -> bool {
    match error {
        // A flashback uses TiKV's region error, which a client retries until its deadline.
        client::Error::DeadlineExceeded { last: Some(last), .. } => {
            matches!(&**last, client::Error::Region { message, .. } if message.contains("closed for a flashback"))
        }
        _ => matches!(error.last_code(), Some(ErrorCode::Fenced | ErrorCode::Closed)),
    }
}
