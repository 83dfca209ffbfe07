//! Opens the fenced keys that belong to no job, because PD was lost with the standby's record.

use std::collections::BTreeMap;

use base::Ts;
use client::KeyRange;
use pd::jobs::{Job, Work};
use proto::ferrite_backup::{Family, Span};

use super::fence;
use crate::breaks::{self, Cause, Holder};
use crate::lease::{self, Lease};
use crate::transfer::standby_job::has_standby;
use crate::transfer::{Error, KeySet, Result};
use crate::{Connections, Selection};

/// Asks every region of the keyspace, or of the cluster.
pub async fn find(connections: &Connections, keyspace: Option<u32>) -> Result<Vec<Span>> {
    let everything = [Family::Txn, Family::RawDefault].map(|family| Span {
        family: family.into(),
        ..Selection::client_span(keyspace, &KeyRange::default(), family == Family::Txn)
    });
    let mut by_owner: BTreeMap<(i32, Ts), KeySet> = BTreeMap::new();
    for breaks::Fence { span, owner } in breaks::list(connections, &everything).await?.fences {
        let keys = by_owner.entry((span.family, owner)).or_default();
        keys.insert(&KeyRange::new(&span.start, &span.end));
    }
    // A job is stored before its fence, so this order misses none.
    let jobs = lease::list(connections).await?;
    // The lease of a killed run of this command has no standby.
    let standbys = jobs.running.iter().chain(&jobs.unfinished).filter(|job| has_standby(job));
    let listed = Vec::from_iter(standbys.flat_map(|job| &job.spans));
    let mut found = Vec::new();
    for ((family, _), mut keys) in by_owner {
        for span in listed.iter().filter(|span| span.family == family) {
            keys.remove(&KeyRange::new(&span.start, &span.end));
        }
        let ranges = keys.ranges().iter().cloned();
        found.extend(ranges.map(|KeyRange { start, end }| Span { family, start, end }));
    }
    Ok(found)
}

/// The job needs no unfinished record, because a repetition finds the fences that are left.
pub async fn open(connections: &Connections, span: &Span) -> Result<()> {
    let job = Job::new(Work::Promotion(None), String::new(), vec![span.clone()]);
    let job = Lease::hold(connections, job, async |lease| {
        let predecessors = lease.predecessors().await?;
        if predecessors.iter().any(has_standby) {
            return Err(Error::TakenOver);
        }
        let (owner, spans) = (fence::new_owner(connections, lease).await?, std::slice::from_ref(span));
        breaks::record(connections, spans, Cause::Promotion, owner).await?;
        breaks::reopen(connections, spans, Holder::Standby, owner).await?;
        Ok(())
    });
    job.await
}
