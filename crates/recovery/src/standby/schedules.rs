//! What a standby of a whole cluster does about backup schedules (RFC 50).

use std::convert::Infallible;
use std::time::Duration;

use base::runtime;
use pd::jobs::Kind;
use pd::role::Roles;
use proto::ferrite_agent::Schedule;
use proto::ferrite_backup::{Family, Span};

use crate::follow::feeds;
use crate::schedules::{self, Link};
use crate::{Cluster, Connections, Site, lease};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A log that takes more intervals than this to reach the fence is not working.
const FLUSH_INTERVALS_MAX: u32 = 3;

/// Keeps the target's dormant schedules equal to the source's. After a failure, it keeps those that it has.
pub(super) async fn keep_inheriting(source: &Site, target: &Site) -> Infallible {
    let (mut links, mut known) = (None, None);
    loop {
        let attempt = async {
            let (from, to) = match &links {
                Some(links) => links,
                None => links.insert((Link::connect(source).await?, Link::connect(target).await?)),
            };
            to.inherit(from, &mut known).await
        };
        // The target rejects them until it is a standby, and while its upgrade is unfinished.
        let _repeated_later = Box::pin(attempt).await;
        runtime::sleep(target.timings.job_renewal).await;
    }
}

/// Like one round of [`keep_inheriting`].
pub(super) async fn inherit(source: &Site, target: &Site) -> schedules::Result<()> {
    Link::connect(target)
        .await?
        .inherit(&Link::connect(source).await?, &mut None)
        .await
}

/// Starts the journal of raw keys that the dormant logs need, so that they have the first writes after the promotion of `span`.
pub(super) async fn prepare_logs(site: &Site, cluster: &Cluster, span: &Span) -> schedules::Result<()> {
    if span.family() == Family::Txn {
        return Ok(());
    }
    let (backups, _) = Link::connect(site).await?.list().await?;
    let is_waiting = |schedule: &&Schedule| schedule.is_dormant() && schedule.spec().is_continuous && !schedule.is_paused;
    for schedule in backups.schedules.iter().filter(is_waiting) {
        let keyspace = schedule.spec().keyspace_id.map(backup::span::of_keyspace);
        if let Some(keys) = keyspace.map_or(Some(span.clone()), |own| backup::span::select(span, &own)) {
            let _else_the_log_has_a_gap = feeds::enable_raw(cluster, &keys).await;
        }
    }
    Ok(())
}

/// Waits briefly until the logs of a fenced cluster have its last writes, because they stop when it becomes a standby.
pub(super) async fn flush_logs(target: &Connections) -> backup::Result<()> {
    let deadline = runtime::now() + FLUSH_INTERVALS_MAX * target.timings().scheduled_log;
    loop {
        let jobs = lease::list(target).await?;
        let fenced_ts = Roles::of(&jobs).entries().iter().filter_map(|entry| entry.final_ts).min();
        let mut logs = jobs.running.iter().filter(|job| job.kind() == Kind::Log);
        if !logs.any(|job| Some(job.work.recoverable_ts()) < fenced_ts) || runtime::now() >= deadline {
            return Ok(());
        }
        runtime::sleep(POLL_INTERVAL).await;
    }
}
