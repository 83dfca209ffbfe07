//! Makes a cluster the owner of a directory, at the operator's request. One new record does that, and no backup is deleted.

use backup::directory::Directory;
use backup::error::Rival;
use backup::ownership::{Branch, Ownership, Record, Term};
use backup::{Location, Result, log};
use base::{Ts, runtime};

use super::{Authors, Owner, Ticket, marks, mounts};
use crate::Connections;

/// What a claim changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// The directory has no owner, or this cluster is its undisputed owner.
    Uncontested,
    /// The directory has only this cluster's history. Another copy of the cluster loses its right to continue it.
    Exclusive,
    /// What was written after this timestamp becomes foreign. It is zero if this cluster recognizes nothing.
    Fork(Ts),
}

/// Returns what [`claim`] would do, and changes nothing.
pub async fn plan_claim(connections: &Connections, location: &Location) -> Result<Takeover> {
    Ok(plan(connections, &Directory::open(location.clone())?).await?.0)
}

/// Makes this cluster the only one that may write to `location`, and ends a dispute. It also accepts that the cluster's earlier
/// files there are gone. Repeating it is harmless.
pub async fn claim(connections: &Connections, location: &Location) -> Result<Takeover> {
    let directory = Directory::open(location.clone())?;
    let takeover = take_over(connections, &directory).await?;
    mounts::forget_lost_log(connections, &directory).await?;
    // From here on, no backup of a copy can finish unless it is listed.
    Authors::read(connections, location).await?.record(&directory).await?;
    Ok(takeover)
}

async fn take_over(connections: &Connections, directory: &Directory) -> Result<Takeover> {
    let (takeover, found) = plan(connections, directory).await?;
    let previous = found.term().unwrap_or_default();
    match takeover {
        Takeover::Uncontested => {
            let owner = Owner::checked(connections, directory, &found).await?;
            return owner.confirm().await.map(|()| takeover);
        }
        // This moves the fork to the present.
        Takeover::Exclusive => Owner::new(connections, directory, previous)?.confirm().await?,
        Takeover::Fork(_) => {}
    }
    let (parent, fork_ts) = fork(connections, &found).await?;
    let term = Term {
        number: previous.number.saturating_add(1),
        cluster_id: connections.pd().cluster_id(),
        claim: runtime::random().max(1),
        parent,
        fork_ts,
    };
    let owner = Owner::new(connections, directory, term)?;
    let Ticket(mark) = owner.ticket(&[]).await?;
    owner.record(mark).await?;
    Ok(takeover)
}

async fn plan(connections: &Connections, directory: &Directory) -> Result<(Takeover, Ownership)> {
    let found = Ownership::read(directory).await?;
    let Some(term) = found.term() else {
        return Ok((Takeover::Uncontested, found));
    };
    let owner = Owner::new(connections, directory, term)?;
    let is_own = |record: &Record| record.term.cluster_id == connections.pd().cluster_id();
    if !found.records.iter().any(is_own) && directory.join(log::DIRECTORY)?.exists(log::HEADER).await? {
        // This cluster could not continue that log, and would only make it unusable.
        return Err(owner.not_owner(Rival::Cluster(term.cluster_id)));
    }
    let takeover = if owner.first_unknown(&found).await?.is_some() {
        Takeover::Fork(fork(connections, &found).await?.1)
    } else if found.is_disputed() || marks::is_suspended(connections, term.claim).await? {
        Takeover::Exclusive
    } else {
        return Ok((Takeover::Uncontested, found));
    };
    Ok((takeover, found))
}

/// Returns the last branch and timestamp at which this cluster has found itself to be the owner.
async fn fork(connections: &Connections, found: &Ownership) -> Result<(Branch, Ts)> {
    for records in found.records.chunk_by(|a, b| a.term == b.term).rev() {
        let term = records[0].term;
        let floor_ts = marks::of_claim(connections, term.claim).await?.floor_ts;
        if floor_ts > 0 && term.cluster_id == connections.pd().cluster_id() {
            return Ok((term.branch(), Ts(floor_ts)));
        }
    }
    Ok((Branch::default(), Ts(0)))
}
