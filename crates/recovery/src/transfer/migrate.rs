//! [`Migration`]: copies data from another cluster, using only TiKV's public protocol.

use std::path::PathBuf;
use std::time::Duration;

use backup::Progress;
use base::Ts;
use client::KeyRange;
use pd::jobs::{self, Work};
use proto::ferrite_tenant::Policy;

use super::checkpoint::{Checkpoint, HexKey, Job};
use super::checks::{check_pair, check_source, first_key};
use super::origin::Origin;
use super::source::Source;
use super::{Comparison, Dataset, Error, Notice, Notify, Record, Result, Totals, TtlPolicy, target, verify};
use crate::Selection;
use crate::lease::{Describe, Lease};
use crate::tenants::{self, Tenants};
use crate::text::excerpt;

/// How long the source keeps the snapshot of an interrupted migration.
const SAFE_POINT_TTL: Duration = Duration::from_secs(6 * 3600);

pub struct MigrateOptions {
    pub range: KeyRange,
    /// The default keeps the TTLs, if the source supports them.
    pub ttl: Option<TtlPolicy>,
    /// The file that records progress. It is deleted at the end.
    pub checkpoint: PathBuf,
    /// Leaves the deletion of that file to the caller, which has more to migrate.
    pub keeps_checkpoint: bool,
    /// Copy into a range that is not empty.
    pub overwrite: bool,
    /// Succeed even if the source has no data in the range.
    pub allow_empty: bool,
    /// Copy from a cluster that enforces grants into one that does not.
    pub skip_grants: bool,
    /// Copy from a cluster that encrypts into one that does not.
    pub allow_unencrypted: bool,
}

/// Copies a range, and then compares it. A repetition resumes an interrupted run.
pub struct Migration<'a> {
    pub from: &'a Dataset,
    pub to: &'a Dataset,
    pub options: &'a MigrateOptions,
    pub notify: Notify<'a>,
}

/// What a migration has copied, and how the clusters compare.
pub struct Migrated {
    pub totals: Totals,
    pub comparison: Comparison,
    pub snapshot_ts: Ts,
    pub resumed: bool,
}

/// Why a migration did not succeed.
enum Failure {
    Differences(Box<Migrated>),
    Error(Error),
}

impl From<backup::Error> for Failure {
    fn from(error: backup::Error) -> Failure {
        Failure::Error(error.into())
    }
}

impl Describe for Failure {
    fn describe(&self) -> String {
        match self {
            Failure::Differences(_) => "the target differs from the source".to_owned(),
            Failure::Error(error) => error.describe(),
        }
    }
}

/// Returns `None` for TiKV, and for a caller that is no admin.
async fn readable_policy(cluster: &Dataset) -> Result<Option<Policy>> {
    if cluster.pd().is_tikv() {
        return Ok(None);
    }
    match Tenants::read(&cluster.connections).await.map_err(Error::from) {
        Err(error) if error.is_denied() => Ok(None),
        read => Ok(Some(read?.policy)),
    }
}

impl Migration<'_> {
    /// Differences are a result, but the job's record counts them as a failure.
    pub async fn run(&self) -> Result<Migrated> {
        let Migration { from, to, options, .. } = *self;
        check_pair(from, to, &options.range).await?;
        Box::pin(self.check_protection()).await?;
        let spans = vec![Selection::client_span(to.keyspace_id, &options.range, to.is_txn())];
        let subject = format!("cluster {}", from.pd().cluster_id());
        let job = Lease::hold(
            &to.connections,
            jobs::Job::new(Work::Migration { snapshot_ts: Ts(0) }, subject, spans),
            async |lease| match self.migrate(lease).await.map_err(Failure::Error)? {
                migrated if migrated.comparison.differences == 0 => Ok(migrated),
                migrated => Err(Failure::Differences(Box::new(migrated))),
            },
        );
        match job.await {
            Ok(migrated) => Ok(migrated),
            Err(Failure::Differences(migrated)) => Ok(*migrated),
            Err(Failure::Error(error)) => Err(error),
        }
    }

    /// Fails if [`Migration::run`] would not start. It writes nothing.
    pub async fn check(&self) -> Result<()> {
        check_pair(self.from, self.to, &self.options.range).await?;
        if self.options.checkpoint.exists() {
            return Ok(());
        }
        self.start_or_resume(&Source::new(self.from, self.options.ttl).await?)
            .await
            .map(drop)
    }

    /// Fails if the target would expose keys that the source protects. Only an admin of the source learns how it protects them.
    async fn check_protection(&self) -> Result<()> {
        let Migration { from, to, options, .. } = *self;
        let Some(source) = readable_policy(from).await? else {
            return Ok(());
        };
        let target = readable_policy(to).await?;
        if source.requires_encryption() && !options.allow_unencrypted {
            let node = match target {
                Some(_) => tenants::find_plain_node(&to.connections).await?,
                None => Some("the target".to_owned()),
            };
            node.map_or(Ok(()), |node| Err(Error::PlainTarget { node }))?;
        }
        // A Ferrite cluster that hides its policy has roles.
        let is_open = target.map_or(to.pd().is_tikv(), |target| !target.enforces_grants());
        if source.enforces_grants() && is_open && !options.skip_grants {
            let reason = "it is open".to_owned();
            return Err(Error::OpenTarget { reason });
        }
        Ok(())
    }

    async fn migrate(&self, lease: &Lease<'_>) -> Result<Migrated> {
        let Migration {
            from,
            to,
            options,
            notify,
        } = *self;
        let range = &options.range;
        Origin::new(to, range).check_no_open_restore().await?;
        let origin = Origin::new(from, range);
        origin.check_no_migration().await?;
        let mut source = Source::new(from, options.ttl).await?;
        let snapshot = origin.snapshot().await?;
        if snapshot.is_recovery_point {
            from.read_recovery_points();
        }
        source.ts = snapshot.ts;
        let (mut checkpoint, resumed) = self.start_or_resume(&source).await?;
        source.ts = Ts(checkpoint.snapshot_ts);
        lease.advance(Work::Migration { snapshot_ts: source.ts });

        let work = source.protect("migrate", SAFE_POINT_TTL, async {
            lease.set_progress(Progress::phase("copy"));
            lease.begin().await?;
            let totals = self.copy(lease, &source, &mut checkpoint).await?;
            lease.set_progress(Progress::phase("verify"));
            // The copied snapshot may be hours old, so the comparison reads both clusters as they are now. That also finds
            // whatever a restore has changed during the copy.
            let current = Source {
                ts: origin.snapshot().await?.ts,
                ..source
            };
            let target = Source {
                cluster: to,
                ts: to.pd().timestamp().await?,
                reads_ttl: source.reads_ttl && to.supports_ttl().await? == Some(true),
            };
            let comparison = verify::compare(&current, &target, range, notify).await?;
            origin.check_since(current.ts).await?;
            Ok((totals, comparison))
        });
        let (outcome, path) = (work.await, options.checkpoint.clone());
        let has_checkpoint = options.checkpoint.exists();
        match outcome.as_ref().err().filter(|_| has_checkpoint) {
            Some(error) if error.is_snapshot_broken() => {
                notify(Notice::CannotResume {
                    path: path.display().to_string(),
                });
                source.release("migrate").await;
            }
            Some(_) => notify(Notice::MigrationIncomplete {
                path: path.display().to_string(),
            }),
            None => source.release("migrate").await,
        }
        let (totals, comparison) = outcome?;
        if has_checkpoint && !options.keeps_checkpoint {
            std::fs::remove_file(&options.checkpoint).map_err(|source| Error::CheckpointFile {
                action: "delete",
                path,
                source,
            })?;
        }
        Ok(Migrated {
            totals,
            comparison,
            snapshot_ts: source.ts,
            resumed,
        })
    }

    /// Returns the checkpoint, and whether an earlier run left it.
    async fn start_or_resume(&self, source: &Source<'_>) -> Result<(Checkpoint, bool)> {
        let Migration { to, options, notify, .. } = *self;
        let range = &options.range;
        let job = Job {
            source_cluster: source.cluster.pd().cluster_id(),
            source_keyspace: source.cluster.keyspace_id,
            target_cluster: to.pd().cluster_id(),
            target_keyspace: to.keyspace_id,
            txn: to.is_txn(),
            keeps_ttl: source.reads_ttl,
            start: HexKey(range.start.clone()),
            end: HexKey(range.end.clone()),
        };
        if let Some(checkpoint) = Checkpoint::load(&options.checkpoint, &job)? {
            notify(Notice::ResumingMigration {
                path: options.checkpoint.display().to_string(),
            });
            return Ok((checkpoint, true));
        }
        check_source(source, to, range, options.allow_empty).await?;
        if let Some(key) = first_key(to, range).await?.filter(|_| !options.overwrite) {
            return Err(Error::NotEmpty { key: excerpt(&key) });
        }
        let checkpoint = Checkpoint {
            snapshot_ts: source.ts.0,
            next_key: job.start.clone(),
            job,
        };
        Ok((checkpoint, false))
    }

    async fn copy(&self, lease: &Lease<'_>, source: &Source<'_>, checkpoint: &mut Checkpoint) -> Result<Totals> {
        let remaining = KeyRange::new(&checkpoint.next_key.0, &checkpoint.job.end.0);
        let write = async |records: &[Record]| {
            // Saving before the write means that a checkpoint exists as soon as the target may have changed.
            checkpoint.next_key = HexKey(records[0].key.clone());
            checkpoint.save(&self.options.checkpoint).await?;
            lease.check().await?;
            target::write(self.to, records).await
        };
        source.copy(Some(self.notify), remaining, write).await
    }
}
