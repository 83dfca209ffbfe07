//! [`Applier`]: writes the changes of the source's feed for one key range to the target.
//!
//! The changes of an unfinished restore are skipped, and its keys are copied when it has ended. In a standby of all
//! keyspaces, the restore of one does not hold up the recovery points of the others. Those points name it as incomplete.

use std::time::Duration;

use base::expiry::Expiry;
use base::{Ts, lease, runtime};
use client::{Break, Change, ChangeKind, KeyRange, Watch};
use futures::{FutureExt, StreamExt};

use super::backlog::{Backlog, Event};
use super::host::Host;
use super::tenants::Destructions;
use crate::breaks::Cause;
use crate::follower::PROGRESS_INTERVAL;
use crate::standby::writes::Writes;
use crate::standby::{watch, watch_options};
use crate::transfer::origin::Survey;
use crate::transfer::{Error, KeySet, Record, Result};

/// A backlog is written in large batches, with a recovery point after at most this many of the feed's.
const BATCHES_PER_ROUND: usize = 16;

/// How the target relates to the source, while nothing is being written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Applied {
    /// All changes up to this timestamp are applied.
    pub position: Ts,
    /// No earlier state of the source can be a recovery point, usually because the target has later changes.
    pub earliest: Ts,
    pub is_restoring: bool,
    /// Counts the range deletions and breaks, each of which voids the unconfirmed recovery points.
    pub disruptions: u64,
}

pub(super) struct Applier<'a, H> {
    host: &'a H,
    feed: Watch,
    backlog: Backlog,
    writes: Writes<'a>,
    earliest: Ts,
    disruptions: u64,
    /// The source's jobs, if they were read after the whole backlog.
    survey: Option<Survey>,
    /// The keys of the restores that have begun and not ended.
    restoring: KeySet,
    /// The keys to copy at the end of this round, and whether a break other than a restore is among the reasons.
    stale: KeySet,
    is_recovered: bool,
    destructions: Destructions,
}

impl<'a, H: Host> Applier<'a, H> {
    pub async fn open(host: &'a H, range: &KeyRange, after: Ts) -> Result<Applier<'a, H>> {
        Ok(Applier {
            host,
            feed: watch(&host.route().from, range, watch_options(Some(after), PROGRESS_INTERVAL)).await?,
            backlog: Backlog::new(after),
            writes: host.writes(),
            earliest: Ts(0),
            disruptions: 0,
            survey: None,
            restoring: KeySet::default(),
            stale: KeySet::default(),
            is_recovered: false,
            destructions: Destructions::default(),
        })
    }

    /// Returns true if changes wait behind the last limit.
    pub fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// Applies the backlog up to `limit`.
    pub async fn apply(&mut self, limit: Ts) -> Result<Applied> {
        while let Some(event) = self.backlog.pop(limit) {
            self.earliest = self.earliest.max(event.ts());
            match event {
                Event::Change(change) if change.kind.is_range() => Box::pin(self.apply_range(change)).await?,
                Event::Change(change) => self.apply_key(change).await?,
                Event::Break(found) => self.on_break(&found),
            }
        }
        self.writes.flush().await?;
        Box::pin(self.copy_stale()).await?;
        Ok(Applied {
            position: self.backlog.position(),
            earliest: self.earliest,
            is_restoring: !self.restoring.is_empty() && !self.host.route().to.has_all_keyspaces,
            disruptions: self.disruptions,
        })
    }

    /// Waits for the feed, and adds some of its batches to the backlog.
    pub async fn fill(&mut self) -> Result<()> {
        self.survey = None;
        let (mut next, mut batches) = (Some(self.feed.next().await), 0);
        while let Some(batch) = next {
            let batch = batch.ok_or(Error::FeedEnded)??;
            self.backlog.push(batch, self.feed.breaks());
            batches += 1;
            next = (batches < BATCHES_PER_ROUND)
                .then(|| self.feed.next().now_or_never())
                .flatten();
        }
        Ok(())
    }

    async fn apply_key(&mut self, change: Change) -> Result<()> {
        let Change { key, value, .. } = change;
        if self.restoring.contains(&key) {
            return Ok(());
        }
        let expiry = change
            .expires_at
            .filter(|_| self.host.keeps_ttl())
            .map(|time| Expiry::from(Some(time)).seconds());
        let ttl = expiry.map(|expiry| Duration::from_secs(expiry.saturating_sub(runtime::wall().seconds())));
        // A transactional key keeps its exact expiry, even one that has passed, and the source's sweep deletes it.
        let expires_at = Expiry::from(change.expires_at.filter(|_| self.host.route().to.is_txn()));
        if change.kind == ChangeKind::Put && ttl != Some(Duration::ZERO) {
            let record = Record {
                key,
                value: lease::disown(&value, expires_at).unwrap_or(value),
                ttl,
                expires_at,
            };
            self.writes.put(record).await
        } else {
            self.writes.delete(key).await
        }
    }

    async fn apply_range(&mut self, change: Change) -> Result<()> {
        let host = self.host;
        // This may be a step of a restore that has recorded no break. Raw writes could not be undone if it never ended.
        if !host.route().to.is_txn() && self.restoring.is_empty() && self.is_restored_since(change.commit_ts).await? {
            host.wait_for_jobs().await?;
            return Err(Error::Recopy("the source was restored".to_owned()));
        }
        if change.kind == ChangeKind::DeleteRange {
            self.disruptions += 1;
            if self.destructions.has(host.route(), &change).await? {
                return Ok(());
            }
        }
        for range in self.restoring.outside(KeyRange::new(&change.key, &change.end_key)) {
            if change.kind == ChangeKind::DeleteRange {
                self.writes.clear(range).await?;
            } else if host.route().to.has_all_keyspaces {
                // The later steps of a restore make the time of this one unreadable.
                self.stale.insert(&range);
            } else {
                host.copy_range(&mut self.writes, change.commit_ts, range, None, |_| {})
                    .await?;
            }
        }
        Ok(())
    }

    fn on_break(&mut self, found: &Break) {
        // What the feed delivered shortly before the break may lack writes.
        self.disruptions += 1;
        let range = KeyRange::new(&found.key, &found.end_key);
        if !found.has_ended {
            self.restoring.insert(&range);
            return;
        }
        self.stale.insert(&range);
        if found.cause == Cause::Restore {
            self.restoring.remove(&range);
        } else {
            self.is_recovered = true;
        }
    }

    /// The feed's position is not stored before this has finished, so that an interrupted run gets the breaks again.
    async fn copy_stale(&mut self) -> Result<()> {
        let (host, stale) = (self.host, std::mem::take(&mut self.stale));
        if stale.is_empty() {
            return Ok(());
        }
        // A recovery may have lost the source's jobs or damaged its standby. A restore ends region by region, so it would be too
        // expensive to list the breaks each time.
        let snapshot = if std::mem::take(&mut self.is_recovered) {
            host.wait_for_snapshot().await?
        } else {
            host.wait_for_jobs().await?
        };
        host.set_phase("copy");
        for range in stale.ranges() {
            host.copy_range(&mut self.writes, snapshot.ts, range.clone(), None, |_| {})
                .await?;
        }
        self.earliest = self.earliest.max(host.earliest_after(Some(snapshot)).await?);
        host.set_phase("follow");
        Ok(())
    }

    async fn is_restored_since(&mut self, ts: Ts) -> Result<bool> {
        let survey = match self.survey.take() {
            Some(survey) => survey,
            None => self.host.survey().await?,
        };
        Ok(self.survey.insert(survey).check_since(ts).is_err())
    }
}
