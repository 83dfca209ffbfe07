//! `promote --as-is`: opens the fenced keys that belong to no job, because PD was lost with the standby's record.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::{Result, anyhow, bail};
use base::Ts;
use client::KeyRange;
use proto::ferrite_backup::{Family, Span};
use proto::jobs::PROMOTE;
use recovery::breaks::{self, Cause};
use recovery::lease::{self, Lease};
use recovery::{Cluster, Connections, Selection};

use super::key_set::KeySet;
use super::{fence, is_standby, span_fields};
use crate::output::Output;
use crate::transfer::migrate::JobError;

/// Returns false if there are no such keys.
pub(super) async fn run(
    cluster: &Cluster,
    out: &mut Output<impl Write>,
    keyspace: Option<u32>,
    is_confirmed: bool,
) -> Result<bool> {
    let spans = find(cluster, keyspace).await?;
    if spans.is_empty() {
        let scope = if keyspace.is_some() { "keyspace" } else { "cluster" };
        eprintln!("this {scope} has no standby whose job was lost; see `ferrite ctl job`");
        return Ok(false);
    }
    if is_confirmed {
        for span in &spans {
            open(cluster, span).await?;
        }
    }
    out.table(Vec::from_iter(spans.iter().map(|span| span_fields(cluster, span))))?;
    if !is_confirmed {
        out.flush()?;
        bail!("nothing was promoted: pass --yes to accept that these keys may be incomplete, or hold part of a transaction");
    }
    Ok(true)
}

/// Asks every region of the keyspace, or of the cluster.
pub(super) async fn find(connections: &Connections, keyspace: Option<u32>) -> Result<Vec<Span>> {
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
    let standbys = jobs.running.iter().chain(&jobs.unfinished).filter(|job| is_standby(job));
    // The lease of a killed run of this command has no checkpoint.
    let listed = Vec::from_iter(standbys.filter(|job| !job.checkpoint.is_empty()).flat_map(|job| &job.spans));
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
async fn open(connections: &Connections, span: &Span) -> Result<()> {
    let job = Lease::hold(connections, PROMOTE, String::new(), vec![span.clone()], async |lease| {
        let predecessors = lease.predecessors().await?;
        if predecessors.iter().any(|job| is_standby(job) && !job.checkpoint.is_empty()) {
            return Err(JobError(anyhow!("a follower has taken the keys over; see `ferrite ctl job`")));
        }
        let (owner, spans) = (fence::new_owner(connections, lease).await?, std::slice::from_ref(span));
        breaks::record(connections, spans, Cause::Promotion, owner).await?;
        breaks::unfence(connections, spans, owner).await?;
        Ok(())
    });
    job.await.map_err(|JobError(error)| error)
}
