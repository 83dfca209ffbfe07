//! Creates a standby, or resumes one. Nothing is written or fenced before the job has begun.

use anyhow::{Context, Result, bail};
use backup::job::lease;
use base::Ts;
use proto::ferrite_backup::StandbyCheckpoint;

use super::Follower;
use crate::transfer::migrate::MigrateArgs;
use crate::transfer::origin::{Origin, Snapshot, Unready};
use crate::transfer::source::Source;
use crate::transfer::standby::{is_standby, safe_point_name, source_clock};

impl Follower<'_> {
    pub(super) async fn begin(&self, args: &MigrateArgs) -> Result<()> {
        // A supervisor may restart this command after a failover. Even --yes must not overwrite the new primary.
        let promotions = lease::promotions(self.connections, std::slice::from_ref(&self.route.span)).await?;
        if let Some(promotion) = promotions.first() {
            bail!(
                "these keys were promoted, and no longer follow a source; to make them a standby again, run \
                 `ferrite ctl job remove {} --yes` first",
                promotion.id
            );
        }
        let predecessors = self.lease.predecessors().await?;
        if let Some(resumed) = self.route.find_checkpoint(&predecessors) {
            let since = source_clock::describe(self.route.from.pd(), Ts(resumed.applied_ts)).await;
            eprintln!("resuming at {since}");
            self.update(|state| *state = resumed);
        } else {
            // Nor may it overwrite the standby with an empty cluster that has taken the address of the lost source.
            lease::check_no_recovery_point(&predecessors).context("the standby follows another source or key range")?;
            self.create(args).await?;
        }
        self.lease.set_gc_barrier(safe_point_name(&self.state.borrow()));
        Ok(self.lease.begin().await?)
    }

    async fn create(&self, args: &MigrateArgs) -> Result<()> {
        let (from, to, range) = (self.route.from, self.route.to, self.route.range);
        Origin::new(to, range).await?.check_no_open_restore().await?;
        let (mut source, now) = (Source::new(from, args.ttl_policy()).await?, to.pd().timestamp().await?);
        self.update(|state| {
            *state = StandbyCheckpoint {
                id: now.0.to_string(),
                source_cluster_id: from.pd().cluster_id(),
                source_keyspace_id: from.keyspace_id,
                keeps_ttl: source.reads_ttl,
                checked_ts: now.0,
                ..StandbyCheckpoint::default()
            };
        });
        // A follower in the other direction must be able to see this one before this one looks for it.
        self.lease.save().await?;
        source.ts = tokio::select! {
            snapshot = Box::pin(self.wait_for(async || self.first_snapshot().await)) => snapshot?.ts,
            () = self.stop.requested() => bail!("stopped before the standby was created; nothing was changed"),
        };
        args.check_ranges(&source, to, range).await?;
        self.restart_copy().await
    }

    /// Also considers the source's followers that are only starting, which may close a cycle with this one.
    async fn first_snapshot(&self) -> Result<Snapshot> {
        let survey = self.origin.survey().await?;
        self.store_upstream(survey.begun.iter().chain(&survey.starting)).await?;
        if let Some(job) = survey.starting.iter().find(|job| is_standby(job)) {
            return Err(Unready(format!("{} job {} is starting in the source", job.kind, job.id)).into());
        }
        self.origin.snapshot().await
    }
}
