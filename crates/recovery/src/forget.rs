//! Gives up a job: releases what it holds in the stores, and then deletes its record in PD.
//!
//! In that order, a command that is killed leaves the record, and its repetition finds the job again. A recovery of PD loses the
//! records but not the stores' state, so [`LostJobs`] finds what no record refers to.

use backup::{Coverage, Result, span};
use base::Ts;
use pd::jobs::{Job, Kind};
use pd::role::Role;
use proto::ferrite_backup::{Family, Span};

use crate::breaks::{self, Break, History, Holder};
use crate::metadata::Metadata;
use crate::{Cluster, Connections, Selection, lease};

/// What a job holds in the stores, also after its command has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    OpenRestore,
    Fence,
}

/// The unfinished restores and the standbys that the stores know of, and PD does not.
pub struct LostJobs {
    owner: Ts,
    /// Each with the keys that it holds, and with all selected keys that no recorded job of its kind holds.
    claims: Vec<(Claim, Vec<Span>, Vec<Span>)>,
}

/// Ends the job's open restore or removes its fences, and deletes its record. Returns false if the job is running.
pub async fn forget(cluster: &Connections, job: &Job) -> Result<bool> {
    // A run that starts after the listing has a later owner, so its claims stay.
    let owner = cluster.timestamp().await?;
    let mut jobs = lease::list(cluster).await?;
    if jobs.running.iter().any(|other| other.id == job.id) {
        return Ok(false);
    }
    let is_unfinished = jobs.unfinished.iter().any(|other| other.id == job.id);
    if let Some(claim) = Claim::of(job).filter(|_| is_unfinished) {
        let takes_over = |other: &Job| Claim::of(other) == Some(claim) && span::overlap(&other.spans, &job.spans);
        if let Some(other) = jobs.running.into_iter().find(takes_over) {
            return Err(lease::busy(other));
        }
        jobs.unfinished.retain(|other| other.id != job.id);
        let own = claim.unrecorded(job.spans.clone(), &jobs.unfinished);
        // Only a change requires the admin role, which a job without claims may not have had.
        if !claim.spans(&breaks::list(cluster, &own).await?).is_empty() {
            claim.release(cluster, &own, owner).await?;
        }
    }
    lease::forget(cluster, job).await
}

impl LostJobs {
    /// Asks every region of the selected keys.
    pub async fn find(cluster: &Cluster, selection: &Selection) -> Result<LostJobs> {
        let spans = selection.spans(cluster.api, &Metadata::of_cluster(cluster).await?.keyspaces)?;
        let owner = cluster.timestamp().await?;
        let (history, jobs) = (breaks::list(cluster, &spans).await?, lease::list(cluster).await?);
        let (jobs, mut claims) = ([jobs.running, jobs.unfinished].concat(), Vec::new());
        for claim in [Claim::OpenRestore, Claim::Fence] {
            let held = claim.unrecorded(claim.spans(&history), &jobs);
            if !held.is_empty() {
                claims.push((claim, held, claim.unrecorded(spans.clone(), &jobs)));
            }
        }
        Ok(LostJobs { owner, claims })
    }

    /// Returns the kind of each job, its keys, and whether those are transactional.
    pub fn describe(&self, cluster: &Cluster) -> Vec<(Kind, Coverage, bool)> {
        let mut rows = Vec::new();
        for (claim, held, _) in &self.claims {
            let kind = if *claim == Claim::Fence {
                Kind::Standby
            } else {
                Kind::Restore
            };
            let row = |span: &Span| (kind, Coverage::of_any(cluster.api, span), is_txn(span));
            rows.extend(held.iter().map(row));
        }
        rows
    }

    /// Ends the restores and removes the fences.
    pub async fn forget(&self, cluster: &Cluster) -> Result<()> {
        for (claim, _, spans) in &self.claims {
            claim.release(cluster, spans, self.owner).await?;
        }
        Ok(())
    }
}

impl Claim {
    pub fn of(job: &Job) -> Option<Claim> {
        match job.kind() {
            Kind::Restore => Some(Claim::OpenRestore),
            _ => (Role::of(job) != Role::Primary).then_some(Claim::Fence),
        }
    }

    /// Returns the keys that have this claim, joined across regions.
    pub fn spans(self, history: &History) -> Vec<Span> {
        let mut spans = match self {
            Claim::OpenRestore => Vec::from_iter(history.breaks.iter().filter(|found| found.is_open()).map(Break::span)),
            Claim::Fence => Vec::from_iter(history.fences.iter().map(|fence| fence.span.clone())),
        };
        spans.sort_by(|a, b| (a.family, &a.start).cmp(&(b.family, &b.start)));
        spans.dedup_by(|next, kept| {
            let continues = kept.family == next.family && kept.end == next.start;
            if continues {
                kept.end = next.end.clone();
            }
            continues
        });
        spans
    }

    /// Returns the parts of `spans` on which none of `jobs` can have this claim. A raw claim covers all raw families.
    pub fn unrecorded(self, mut spans: Vec<Span>, jobs: &[Job]) -> Vec<Span> {
        let holders = jobs.iter().filter(|job| Claim::of(job) == Some(self));
        for held in holders.flat_map(|job| &job.spans) {
            let subtract = |own: Span| {
                if is_txn(&own) == is_txn(held) {
                    span::without(&own, held)
                } else {
                    vec![own]
                }
            };
            spans = spans.into_iter().flat_map(subtract).collect();
        }
        spans
    }

    async fn release(self, cluster: &Connections, spans: &[Span], owner: Ts) -> Result<()> {
        let holder = match self {
            Claim::OpenRestore => Holder::Restore,
            Claim::Fence => Holder::Standby,
        };
        breaks::reopen(cluster, spans, holder, owner).await
    }
}

fn is_txn(span: &Span) -> bool {
    span.family() == Family::Txn
}

#[cfg(test)]
mod tests {
    use pd::jobs::Work;

    use super::*;

    fn span(family: Family, text: &'static str) -> Span {
        let (start, end) = text.split_once('-').unwrap();
        Span {
            family: family.into(),
            start: start.into(),
            end: end.into(),
        }
    }

    #[test]
    fn a_claim_stays_where_another_job_of_its_kind_has_a_record() {
        let job = |work, family, text| Job::new(work, String::new(), vec![span(family, text)]);
        let jobs = [
            job(Work::restore(Ts(1)), Family::Txn, "c-e"),
            job(Work::restore(Ts(1)), Family::RawWrite, "x-"),
            job(Work::Promotion(None), Family::Txn, "-b"),
        ];
        let spans = vec![span(Family::Txn, "a-"), span(Family::RawDefault, "a-")];
        assert_eq!(
            Claim::OpenRestore.unrecorded(spans.clone(), &jobs),
            [
                span(Family::Txn, "a-c"),
                span(Family::Txn, "e-"),
                span(Family::RawDefault, "a-x")
            ]
        );
        assert_eq!(
            Claim::Fence.unrecorded(spans, &jobs),
            [span(Family::Txn, "b-"), span(Family::RawDefault, "a-")]
        );
    }
}
