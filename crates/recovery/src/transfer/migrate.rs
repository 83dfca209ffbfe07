//! `migrate`: copies data from another cluster, using only TiKV's public protocol.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use backup::Progress;
use base::{MonoTime, Ts};
use bytes::Bytes;
use client::{ClientOptions, KeyRange};
use futures::TryStreamExt;
use recovery::Connections;
use recovery::lease::{Describe, Lease};

use super::checkpoint::{Checkpoint, Job};
use super::origin::Origin;
use super::safe_point::SafePoint;
use super::source::{Source, is_snapshot_broken};
use super::standby::{self, Route};
use super::verify::Comparison;
use super::{Cluster, Record, Selection, Totals, TtlPolicy, target, verify};
use crate::output::Output;
use crate::text::{Form, excerpt};

/// How long the source keeps the snapshot of an interrupted migration.
const SAFE_POINT_TTL: Duration = Duration::from_secs(6 * 3600);
/// Stands in for an error in a job's record, because the errors of a transfer quote keys.
pub(super) const SEE_OUTPUT: &str = "see the command's output";

const EXAMPLES: &str = "\
Examples:
  ferrite ctl migrate --from old-pd:2379 --txn
  ferrite ctl migrate --from old-pd:2379 --prefix user:
  ferrite ctl migrate --from old-pd:2379 --from-keyspace shop --keyspace shop
  ferrite ctl migrate --from old-pd:2379 --txn --follow
  ferrite ctl migrate --from old-pd:2379 --all --follow";

/// Copy data from a TiKV or Ferrite cluster into this one, then compare them; exit code 1 if they differ.
///
/// Stop the source's writers first, because later writes count as differences. Run the same command again to resume.
/// With --follow, the writers keep running until you switch over; see docs/operate/standby.md.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct MigrateArgs {
    #[command(flatten)]
    selection: Selection,
    /// After the copy, apply the source's changes until SIGINT or SIGTERM. Then run `promote`.
    #[arg(long, group = "standby", conflicts_with = "checkpoint")]
    follow: bool,
    /// Only compare the standby of --follow with its source. It may be running, stopped or promoted.
    #[arg(long, group = "standby", conflicts_with_all = ["follow", "checkpoint", "yes"])]
    compare: bool,
    /// With --follow or --compare, select a whole Ferrite cluster: the raw and transactional keys of all present and future
    /// keyspaces.
    #[arg(long, requires = "standby", conflicts_with_all = ["txn", "start", "end", "prefix", "ttl", "from_keyspace"])]
    pub(super) all: bool,
    /// With --follow, do not copy the source's grants and quotas.
    #[arg(long, requires = "follow")]
    pub(super) skip_grants: bool,
    /// The file that records progress. It is deleted at the end.
    #[arg(long, value_name = "FILE", default_value = "ferrite-migrate.json")]
    checkpoint: PathBuf,
    /// Copy into a range that is not empty, overwriting keys that exist in both clusters. --follow also deletes the others.
    #[arg(long)]
    pub(super) yes: bool,
    /// Succeed even if the source has no data in the range.
    #[arg(long)]
    allow_empty: bool,
    #[command(flatten)]
    source: SourceArgs,
    /// Read this keyspace of an API V2 source [default: API V1].
    #[arg(long, value_name = "NAME|ID", help_heading = "Source")]
    from_keyspace: Option<String>,
}

// The flags that name another cluster.
#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// PD addresses of the source, as comma-separated `host:port`.
    #[arg(long, value_name = "ADDR", help_heading = "Source")]
    from: String,
    /// CA certificate of the source (PEM). Enables TLS.
    #[arg(long, value_name = "FILE", help_heading = "Source")]
    from_ca_path: Option<PathBuf>,
    /// Client certificate for the source (PEM).
    #[arg(long, value_name = "FILE", requires_all = ["from_ca_path", "from_key_path"], help_heading = "Source")]
    from_cert_path: Option<PathBuf>,
    /// Private key of that certificate (PEM).
    #[arg(long, value_name = "FILE", requires = "from_cert_path", help_heading = "Source")]
    from_key_path: Option<PathBuf>,
}

/// What a migration has copied, and how the clusters compare.
struct Migrated {
    totals: Totals,
    comparison: Comparison,
    snapshot_ts: Ts,
    resumed: bool,
}

/// The error of a job that transfers data.
pub(super) struct JobError(pub anyhow::Error);

/// Why a migration did not succeed.
enum Failure {
    Differences(Box<Migrated>),
    Error(JobError),
}

impl<E: Into<anyhow::Error>> From<E> for JobError {
    fn from(error: E) -> JobError {
        JobError(error.into())
    }
}

impl Describe for JobError {
    fn describe(&self) -> String {
        SEE_OUTPUT.to_owned()
    }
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

impl SourceArgs {
    pub fn endpoints(&self) -> Vec<&str> {
        self.from.split(',').map(str::trim).collect()
    }

    pub fn options(&self, global: &crate::Args) -> ClientOptions {
        ClientOptions {
            tls: crate::tls_options(&self.from_ca_path, &self.from_cert_path, &self.from_key_path),
            deadline: global.timeout.0,
            ..ClientOptions::default()
        }
    }

    /// Connects to a source that must run Ferrite.
    pub async fn connect_for_job(&self, global: &crate::Args) -> anyhow::Result<recovery::Cluster> {
        let connected = recovery::Cluster::connect(&self.endpoints(), self.options(global)).await;
        Ok(connected
            .map_err(|error| source_error(&error, "--from and --from-ca-path"))?
            .with_timings(global.timings))
    }
}

impl MigrateArgs {
    pub(super) fn ttl_policy(&self) -> Option<TtlPolicy> {
        self.selection.ttl
    }

    /// Checks that the source has data, and that the target can store its TTLs.
    pub(super) async fn check_source(&self, source: &Source<'_>, to: &Cluster, range: &KeyRange) -> anyhow::Result<()> {
        ensure!(
            !source.reads_ttl || to.supports_ttl().await? != Some(false),
            "the source supports TTLs, but the target does not: create it with --api-version v1ttl or v2, or pass `--ttl drop`"
        );
        if to.is_txn() && source.cluster.supports_txn_ttl().await? && !to.supports_txn_ttl().await? {
            let mut records = source.scan(range.clone());
            while let Some(record) = records.try_next().await.context("read the source")? {
                ensure!(
                    !record.expires_at.is_some(),
                    "key {} has a TTL, which requires cluster level 4 in the target: run `ferrite ctl upgrade finish` there",
                    excerpt(&record.key)
                );
            }
        }
        if source
            .scan(range.clone())
            .try_next()
            .await
            .context("read the source")?
            .is_none()
            && !(self.allow_empty || self.all)
        {
            self.selection.report_empty();
            bail!("the source has no data in this range: check --txn, --from-keyspace and the key range, or pass --allow-empty");
        }
        Ok(())
    }
}

pub async fn run(global: &crate::Args, out: &mut Output<impl Write>, args: &MigrateArgs) -> anyhow::Result<bool> {
    if args.all {
        let pairs = standby::whole::connect(global, &args.source).await?;
        let range = KeyRange::default();
        let routes = Vec::from_iter(pairs.iter().map(|(from, to)| Route::new(from, to, &range)));
        return Box::pin(run_standby(global, out, args, &routes)).await;
    }
    let (started, range) = (MonoTime::now(), args.selection.range(out.form)?);
    let to = Cluster::from_args(global, args.selection.txn).await?;
    let from = connect_source(global, args).await?;
    check_source_keyspace(&from, &to, &range).await?;
    let span = recovery::Selection::client_span(to.keyspace_id, &range, args.selection.txn);
    ensure!(
        (from.pd().cluster_id(), from.keyspace_id) != (to.pd().cluster_id(), to.keyspace_id),
        "the source and the target are the same: --from names the source, and --pd-addr the target"
    );
    if args.follow || args.compare {
        return Box::pin(run_standby(global, out, args, &[Route::new(&from, &to, &range)])).await;
    }
    let connections = Connections::new(to.pd()).with_timings(global.timings);
    let subject = format!("cluster {}", from.pd().cluster_id());
    let job = Lease::hold(
        &connections,
        proto::jobs::MIGRATE,
        subject,
        vec![span],
        async |lease| match migrate(args, lease, &from, &to, &range)
            .await
            .map_err(|error| Failure::Error(error.into()))?
        {
            migrated if migrated.comparison.differences == 0 => Ok(migrated),
            migrated => Err(Failure::Differences(Box::new(migrated))),
        },
    );
    let migrated = match job.await {
        Ok(migrated) => migrated,
        Err(Failure::Differences(migrated)) => *migrated,
        Err(Failure::Error(JobError(error))) => return Err(error),
    };

    if let Some((key, difference)) = &migrated.comparison.first_difference {
        let cause = if migrated.resumed {
            "one of them may have changed since the interrupted run; "
        } else {
            ""
        };
        eprintln!(
            "the clusters differ: key {} {difference}; {cause}stop all writers and migrate into an empty range",
            excerpt(key)
        );
    }
    let mut summary = migrated.totals.summary(started);
    summary.push(("resumed", migrated.resumed.into()));
    summary.extend(args.selection.txn.then(|| ("snapshot_ts", migrated.snapshot_ts.0.into())));
    summary.extend(migrated.comparison.summary());
    out.card(summary)?;
    Ok(migrated.comparison.differences == 0)
}

pub(super) async fn first_key(target: &Cluster, range: &KeyRange) -> anyhow::Result<Option<Bytes>> {
    let mut existing = Source::new(target, Some(TtlPolicy::Drop)).await?.scan(range.clone());
    Ok(existing.try_next().await.context("read the target")?.map(|record| record.key))
}

async fn run_standby(
    global: &crate::Args,
    out: &mut Output<impl Write>,
    args: &MigrateArgs,
    routes: &[Route<'_>],
) -> anyhow::Result<bool> {
    let mut results = if args.follow {
        Box::pin(standby::follow::run(args, routes, global.timings)).await?
    } else {
        Box::pin(standby::compare::run(routes)).await?
    };
    let is_success = results.iter().all(|(_, is_success)| *is_success);
    if args.all {
        let rows = routes
            .iter()
            .zip(results)
            .map(|(route, (fields, _))| [vec![standby::data_field(&route.span)], fields].concat());
        out.table(rows.collect())?;
    } else {
        out.card(results.remove(0).0)?;
    }
    Ok(is_success)
}

async fn migrate(
    args: &MigrateArgs,
    lease: &Lease<'_>,
    from: &Cluster,
    to: &Cluster,
    range: &KeyRange,
) -> anyhow::Result<Migrated> {
    Origin::new(to, range).await?.check_no_open_restore().await?;
    let origin = Origin::new(from, range).await?;
    let mut source = Source::new(from, args.selection.ttl).await?;
    source.ts = origin.snapshot().await?.ts;
    let (mut checkpoint, resumed) = start_or_resume(args, &source, to, range).await?;
    source.ts = Ts(checkpoint.snapshot_ts);
    lease.set_snapshot_ts(source.ts);

    let safe_point = SafePoint::new(&source, "migrate", SAFE_POINT_TTL);
    let work = safe_point.hold(async {
        lease.set_progress(Progress::phase("copy"));
        lease.begin().await?;
        let totals = copy(args, lease, &source, to, &mut checkpoint).await?;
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
        let comparison = verify::compare(&current, &target, range).await?;
        origin.check_since(current.ts).await?;
        Ok((totals, comparison))
    });
    let (outcome, path) = (work.await, args.checkpoint.display());
    let has_checkpoint = args.checkpoint.exists();
    match outcome.as_ref().err().filter(|_| has_checkpoint) {
        Some(error) if is_snapshot_broken(error) => {
            eprintln!("the migration cannot resume at its snapshot: delete {path}, and pass --yes to start over");
            safe_point.release().await;
        }
        Some(_) => eprintln!("the migration is incomplete: run the same command to resume, or delete {path} to start over"),
        None => safe_point.release().await,
    }
    let (totals, comparison) = outcome?;
    if has_checkpoint {
        std::fs::remove_file(&args.checkpoint).map_err(|error| anyhow!("cannot delete {path}: {error}"))?;
    }
    Ok(Migrated {
        totals,
        comparison,
        snapshot_ts: source.ts,
        resumed,
    })
}

async fn connect_source(global: &crate::Args, args: &MigrateArgs) -> anyhow::Result<Cluster> {
    let options = ClientOptions {
        api: crate::api(args.from_keyspace.as_deref()),
        ..args.source.options(global)
    };
    let connected = Cluster::connect(&args.source.endpoints(), options, args.selection.txn).await;
    connected.map_err(|error| source_error(&error, "--from, --from-keyspace and --from-ca-path"))
}

/// The error becomes text, so that it gets no advice about the target's flags.
fn source_error(error: &(impl std::error::Error + 'static), flags: &str) -> anyhow::Error {
    anyhow!("cannot connect to the source; check {flags}: {}", base::log::chain(error))
}

/// Fails if the source requires `--from-keyspace`. In API V2, only TiDB's transactional keys are outside of keyspaces.
async fn check_source_keyspace(from: &Cluster, to: &Cluster, range: &KeyRange) -> anyhow::Result<()> {
    let may_be_tidb = from.is_txn() && (to.keyspace_id.is_none() || matches!(range.start.first(), Some(b'm' | b't')));
    if from.keyspace_id.is_none() && !may_be_tidb {
        let api = crate::inspect::api_version(from.pd()).await?;
        ensure!(
            api.is_none_or(|api| api != "v2"),
            "the source uses API V2: name its keyspace with --from-keyspace, because --keyspace names only the target's"
        );
    }
    Ok(())
}

/// Returns the checkpoint, and whether an earlier run left it.
async fn start_or_resume(
    args: &MigrateArgs,
    source: &Source<'_>,
    to: &Cluster,
    range: &KeyRange,
) -> anyhow::Result<(Checkpoint, bool)> {
    let job = Job {
        source_cluster: source.cluster.pd().cluster_id(),
        source_keyspace: source.cluster.keyspace_id,
        target_cluster: to.pd().cluster_id(),
        target_keyspace: to.keyspace_id,
        txn: args.selection.txn,
        keeps_ttl: source.reads_ttl,
        start: Form::Hex.print(&range.start),
        end: Form::Hex.print(&range.end),
    };
    if let Some(checkpoint) = Checkpoint::load(&args.checkpoint, &job)? {
        eprintln!("resuming from {}", args.checkpoint.display());
        return Ok((checkpoint, true));
    }
    args.check_source(source, to, range).await?;
    if let Some(key) = first_key(to, range).await?.filter(|_| !args.yes) {
        bail!(
            "the target range already contains key {}: pass --yes to overwrite existing keys",
            excerpt(&key)
        );
    }
    let checkpoint = Checkpoint {
        snapshot_ts: source.ts.0,
        next_key: job.start.clone(),
        job,
    };
    Ok((checkpoint, false))
}

async fn copy(
    args: &MigrateArgs,
    lease: &Lease<'_>,
    source: &Source<'_>,
    to: &Cluster,
    checkpoint: &mut Checkpoint,
) -> anyhow::Result<Totals> {
    let remaining = Form::Hex.parse(&checkpoint.next_key)?..Form::Hex.parse(&checkpoint.job.end)?;
    let write = async |records: &[Record]| {
        // Saving before the write means that a checkpoint exists as soon as the target may have changed.
        checkpoint.next_key = Form::Hex.print(&records[0].key);
        checkpoint.save(&args.checkpoint)?;
        lease.check().await?;
        target::write(to, records).await
    };
    source.copy(Some("copy"), remaining.into(), write).await
}
