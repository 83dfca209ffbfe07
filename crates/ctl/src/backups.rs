//! `backup` and `restore`.

mod catalog;
mod claim;
mod copy;
mod log;
mod prune;
mod rehearse;
mod retention;
pub mod schedule;
mod source;

use std::cell::RefCell;
use std::io::Write;

use anyhow::{Result, ensure};
use backup::catalog::Summary;
use backup::log::Target;
use backup::stored::Backup;
use backup::{BackupConfig, Location, ReadOptions, Report};
use base::{ByteSize, MonoTime, TimeSpan, Ts};
use client::{Api, Keyspace};
use pd::jobs::{Log, Work};
use proto::ferrite_backup::Format;
use recovery::{Cluster, CreateOptions, Destination, Kind, Outcome, Plan, RestoreOptions, Selection};
use serde_json::Value;
use storage::ApiVersion;

use super::backup_key::KeyArgs;
use super::output::{Field, Output, clock_time, size};
use super::progress::Progress;
use super::range::RangeFlags;
use super::{Args, options};

const EXAMPLES: &str = "\
Examples:
  ferrite ctl backup create --to /mnt/backups/mon
  ferrite ctl backup create --to /mnt/backups/tue --base /mnt/backups/mon
  ferrite ctl backup create --to s3://bucket/shop --keyspace shop
  ferrite ctl backup create --to /mnt/backups/for-tikv --format tikv
  ferrite ctl backup create --to /mnt/backups/wed --encryption-key-file backup.key
  ferrite ctl backup follow --to /mnt/backups
  ferrite ctl backup schedule create nightly --to offsite --every 24h --continuous --keep 14d
  ferrite ctl backup list nightly --keyspace shop
  ferrite ctl backup list /mnt/backups
  ferrite ctl backup rehearse nightly
  ferrite ctl backup copy nightly --to s3://other-bucket/nightly
  ferrite ctl backup verify /mnt/backups/tue
  ferrite ctl backup prune /mnt/backups --keep 14d --yes
  ferrite ctl restore --from /mnt/backups/tue --dry-run
  ferrite ctl restore --from /mnt/backups/tue
  ferrite ctl restore --from nightly --keyspace shop --to-time '2026-12-28 14:03:07Z'

A URL is a directory that all stores share, or starts with s3://, gs:// or azure://.
Repeat an interrupted command to resume it. See docs/operate/back-up.md.";

/// Create, continue, schedule, list, verify, rehearse, copy and prune backups.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct BackupArgs {
    #[command(subcommand)]
    action: Action,
}

impl BackupArgs {
    pub fn is_prune(&self) -> bool {
        matches!(self.action, Action::Prune(_))
    }

    pub fn uses_cluster(&self) -> bool {
        matches!(
            self.action,
            Action::Create(_) | Action::Follow(_) | Action::Schedule(_) | Action::Claim(_) | Action::Rehearse(_)
        )
    }
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    Create(CreateArgs),
    Follow(log::FollowArgs),
    Schedule(schedule::ScheduleArgs),
    /// Show what can be restored, of the whole cluster or of --keyspace; exit code 1 if there is nothing.
    ///
    /// With a URL, it needs no cluster.
    List {
        /// A schedule, a backup or a directory, whose files it reads [default: what the agents have reported for all schedules].
        #[arg(value_name = "SCHEDULE|URL")]
        url: Option<String>,
        #[command(flatten)]
        read: ReadArgs,
    },
    /// Check every file of a backup and its bases, of a log, or of a directory of them; exit code 1 if one is bad.
    ///
    /// It also fails if the latest point cannot be restored. With a URL, it needs no cluster.
    Verify {
        #[arg(value_name = "SCHEDULE|URL")]
        url: String,
        #[command(flatten)]
        read: ReadArgs,
    },
    Rehearse(rehearse::RehearseArgs),
    Copy(copy::CopyArgs),
    Prune(prune::PruneArgs),
    Claim(claim::ClaimArgs),
}

/// Back up a running cluster, a keyspace or a key range.
///
/// Exit code 1 if the backup has finished, but a restore or a standby has left one of its keyspaces incomplete.
#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// Where to write the backup: a shared directory, or s3://, gs:// or azure://BUCKET/PATH.
    #[arg(long, value_name = "URL")]
    to: String,
    #[command(flatten)]
    key: KeyArgs,
    /// Write plain text although the cluster encrypts its data.
    #[arg(long)]
    allow_unencrypted: bool,
    /// The file format.
    #[arg(long, value_enum, default_value_t = FormatArg::Ferrite)]
    format: FormatArg,
    /// With --format tikv, write only the raw data [default: the only kind of data that the selected keys have].
    #[arg(long, conflicts_with = "txn")]
    raw: bool,
    /// With --format tikv, write only the transactional data.
    #[arg(long)]
    txn: bool,
    /// Write only the transactional changes since this backup. Raw data is always copied in full.
    #[arg(long, value_name = "URL")]
    base: Option<String>,
    #[command(flatten)]
    keys: SelectionArgs,
    /// Bytes per second and store, such as 200MiB; 0 is unlimited [default: each store's backup.rate-limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate_limit: Option<u64>,
    /// Hold back GC for this long, such as 26h, so that the backup can be the base of the next one.
    #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
    keep_history: Option<TimeSpan>,
    /// Succeed even if the selected keys have no data.
    #[arg(long)]
    allow_empty: bool,
    /// Succeed if URL already has a finished backup of this cluster, for a job that may run twice with the same URL.
    #[arg(long, conflicts_with = "format")]
    allow_existing: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum FormatArg {
    /// Raw and transactional data, keyspaces, grants, quotas and placement rules.
    Ferrite,
    /// BR's format, with either raw or transactional data.
    Tikv,
}

/// Restore a backup, or a keyspace or key range of it.
///
/// The command first checks that it can finish and counts the selected pairs. It ends by comparing the restored keys with the
/// backup.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// A schedule, a directory of backups, or one backup, which may be a raw or transactional one of BR.
    #[arg(long, value_name = "SCHEDULE|URL")]
    from: String,
    /// Restore the state at this time, such as '2026-12-28 14:03:07Z', a TSO timestamp or `latest`, which is the newest state of the
    /// selected keys. Only one backup needs no time.
    #[arg(long, value_name = "TIME", value_parser = log::parse_time)]
    to_time: Option<Target>,
    #[command(flatten)]
    read: ReadArgs,
    #[command(flatten)]
    keys: SelectionArgs,
    /// Restore the whole cluster but these keyspaces, which stay as they are.
    #[arg(long, value_name = "NAME|ID", value_delimiter = ',', conflicts_with_all = ["into_keyspace", "into_prefix"])]
    except_keyspace: Vec<String>,
    /// Restore into this existing keyspace, next to the live data. --keyspace selects the backup's keyspace.
    #[arg(long, value_name = "NAME|ID")]
    into_keyspace: Option<String>,
    /// Restore under this prefix, next to the live data. It replaces --prefix, or else is put before every key.
    #[arg(long, value_name = "PREFIX")]
    into_prefix: Option<String>,
    /// Run all checks, and print the plan and the number of selected pairs, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Delete the existing data in the restored range. For a backup of a whole cluster, that is all data.
    #[arg(long)]
    yes: bool,
    /// Leave these out.
    #[arg(long, value_enum, value_name = "PART", value_delimiter = ',')]
    skip: Vec<Skipped>,
    /// Proceed although these checks fail. The error of each check names it.
    #[arg(long, value_enum, value_name = "RISK", value_delimiter = ',')]
    allow: Vec<Risk>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Skipped {
    /// Grants and quotas. In an open cluster, every client can then use the keys.
    Grants,
    /// Placement rules, location labels and the number of replicas.
    Rules,
    /// The expiry of the keys that have expired since the backup, so that they can be read again.
    Expiry,
    /// The progress of an interrupted restore, which starts from the beginning.
    Progress,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Risk {
    /// `backup list` shows a gap at that time, or an incomplete keyspace. Those keys may be incomplete.
    Gaps,
    /// The backup has no live pairs for the selected keys, so all of them are deleted.
    Empty,
    /// Another backup in the directory, which may have revoked some grants, is unreadable.
    StaleGrants,
    /// The placement rules lower the number of replicas, or cannot be met.
    UnsafeRules,
    /// The data does not seem to fit on the stores' disks.
    LowSpace,
    /// The data is from a cluster that encrypts, and this one does not.
    Unencrypted,
    /// Two copies of a cluster have used the directory, so the data may be that of the other one.
    Disputed,
    /// The log has fewer of the selected keys than its backups, so only those are restored.
    Partial,
    /// The backup cannot be marked as in use, so a prune could delete it after the existing data is gone.
    Unmarked,
}

#[derive(Debug, clap::Args)]
struct ReadArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// For a backup of BR, the API version of the cluster that it was taken from [default: the one that the backup states].
    #[arg(long, value_enum, value_name = "VERSION")]
    source_api_version: Option<ApiVersion>,
}

#[derive(Debug, clap::Args)]
pub struct SelectionArgs {
    #[command(flatten)]
    flags: RangeFlags,
}

pub async fn backup(global: &Args, out: &mut Output<impl Write>, args: &BackupArgs) -> Result<bool> {
    match &args.action {
        Action::Create(args) => {
            let (keys, outcome) = (args.keys.parse(global, out), create(global, out, args).await);
            record_failure(global, Work::backup(), &args.to, keys, outcome).await
        }
        Action::Follow(args) => {
            let (keys, outcome) = (args.keys.parse(global, out), Box::pin(log::follow(global, out, args)).await);
            record_failure(global, Work::Log(Log::default()), &args.to, keys, outcome).await
        }
        Action::Schedule(args) => Box::pin(schedule::run(global, out, args)).await,
        Action::List { url: None, .. } => Box::pin(catalog::list_schedules(global, out)).await,
        Action::List { url: Some(url), read } => {
            let keyspace = keyspace(options(global).api);
            Box::pin(catalog::list(out, &read.load(global, url).await?, keyspace.as_ref())).await
        }
        Action::Verify { url, read } => Box::pin(catalog::verify(out, &read.load(global, url).await?)).await,
        Action::Rehearse(args) => Box::pin(rehearse::run(global, out, args)).await,
        Action::Copy(args) => Box::pin(copy::run(global, out, args)).await,
        Action::Claim(args) => Box::pin(claim::run(global, out, args)).await,
        Action::Prune(args) => prune::run(out, args).await,
    }
}

pub async fn restore(global: &Args, out: &mut Output<impl Write>, args: &RestoreArgs) -> Result<bool> {
    let (from, read) = args.read.load(global, &args.from).await?;
    let (skips, allows) = (|part| args.skip.contains(&part), |risk| args.allow.contains(&risk));
    let options = RestoreOptions {
        from,
        read,
        to_time: args.to_time,
        allow_gaps: allows(Risk::Gaps),
        selection: args.keys.parse(global, out)?,
        except: args
            .except_keyspace
            .iter()
            .filter_map(|name| keyspace(super::api(Some(name))))
            .collect(),
        piece: None,
        destination: args.destination(out)?,
        replace: args.yes,
        restart: skips(Skipped::Progress),
        revive_expired: skips(Skipped::Expiry),
        skip_grants: skips(Skipped::Grants),
        allow_stale_grants: allows(Risk::StaleGrants),
        skip_rules: skips(Skipped::Rules),
        force_rules: allows(Risk::UnsafeRules),
        skip_space_check: allows(Risk::LowSpace),
        allow_empty: allows(Risk::Empty),
        allow_unencrypted: allows(Risk::Unencrypted),
        allow_disputed: allows(Risk::Disputed),
        allow_partial: allows(Risk::Partial),
        allow_unmarked: allows(Risk::Unmarked),
    };
    if args.dry_run {
        let cluster = crate::connect_for_job(global).await?;
        let (plan, selected_pairs) = recovery::plan_restore(&cluster, &options, &progress_bars()).await?;
        let mut fields = restore_fields(out, &plan.summary);
        fields.extend([
            ("target", plan.target.to_string().into()),
            ("target_keyspace", plan.target_keyspace.clone().into()),
            ("selected_pairs", selected_pairs.into()),
            ("regions_to_clear", plan.regions_with_data.into()),
            ("resumed_files", plan.resumed_files.into()),
            ("new_keyspaces", plan.new_keyspaces.clone().into()),
            ("enforces_grants", plan.enforces_grants.into()),
            ("starts_enforcing_grants", plan.starts_enforcing_grants.into()),
            ("new_grants", plan.new_grants.into()),
            ("new_quotas", plan.new_quotas.into()),
            ("new_etcd_keys", plan.new_etcd_keys.into()),
            ("replaced_etcd_keys", plan.replaced_etcd_keys.into()),
            ("changed_rules", plan.changed_rules.clone().into()),
            ("changed_settings", plan.changed_settings.clone().into()),
            ("down_stores", plan.down_stores.clone().into()),
            ("bytes_per_store", bytes(out, plan.bytes_per_store)),
        ]);
        print_plan(&plan);
        out.card(fields)?;
        return Ok(true);
    }
    run_job(global, out, async |cluster, report| {
        recovery::restore(cluster, &options, report, &print_plan, &warn).await
    })
    .await?;
    Ok(true)
}

async fn create(global: &Args, out: &mut Output<impl Write>, args: &CreateArgs) -> Result<bool> {
    let kind = args.raw.then_some(Kind::Raw).or(args.txn.then_some(Kind::Txn));
    ensure!(
        kind.is_none() || args.format == FormatArg::Tikv,
        "--raw and --txn require --format tikv"
    );
    let to = args.key.location_to_write(&args.to)?;
    let base = args.base.as_deref().map(Location::parse).transpose()?;
    let options = CreateOptions {
        base: base.map(|base| base.with_key(to.key().cloned())),
        to,
        format: match args.format {
            FormatArg::Ferrite => Format::Ferrite,
            FormatArg::Tikv => Format::Tikv,
        },
        kind,
        selection: args.keys.parse(global, out)?,
        rate_limit: args.rate_limit,
        keep_history: args.keep_history.map(|span| span.0),
        allow_empty: args.allow_empty,
        allow_unencrypted: args.allow_unencrypted,
        is_log_base: false,
        records_failure: true,
    };
    run_job(global, out, async |cluster, report| {
        if args.allow_existing
            && let Some(outcome) = existing(cluster, &options.to).await
        {
            return Ok(outcome);
        }
        recovery::create(cluster, &options, report).await
    })
    .await
}

/// Whatever else is at `location`, the attempt to write there reports it.
async fn existing(cluster: &Cluster, location: &Location) -> Option<Outcome> {
    let summary = Backup::open(location).await.ok()?.summary();
    (summary.cluster_id == cluster.id()).then(|| Outcome {
        summary,
        resumed_files: None,
        selected_pairs: None,
        verified_pairs: None,
        warnings: vec![format!("{location} already contains this backup, so nothing was written")],
    })
}

/// Records `outcome` in PD if it is a failure, and returns it.
async fn record_failure(global: &Args, work: Work, url: &str, keys: Result<Selection>, outcome: Result<bool>) -> Result<bool> {
    let (site, selection) = (&crate::site(global), keys.ok());
    let command = recovery::failures::Command {
        site,
        work,
        url,
        selection,
    };
    match &outcome {
        // It is about printing the result.
        Err(error) if error.is::<std::io::Error>() => {}
        Err(error) => command.record(Err(&**error)).await,
        Ok(is_complete) => command.record(Ok(*is_complete)).await,
    }
    outcome
}

/// Returns false if the backup has an incomplete keyspace.
async fn run_job(
    global: &Args,
    out: &mut Output<impl Write>,
    job: impl AsyncFnOnce(&Cluster, Report) -> backup::Result<Outcome>,
) -> Result<bool> {
    let started = MonoTime::now();
    let cluster = crate::connect_for_job(global).await?;
    let outcome = job(&cluster, &progress_bars()).await?;
    let mut fields = match outcome.selected_pairs {
        Some(_) => restore_fields(out, &outcome.summary),
        None => fields(out, &outcome.summary),
    };
    fields.push(("resumed_files", outcome.resumed_files.into()));
    fields.extend(outcome.selected_pairs.map(|pairs| ("selected_pairs", pairs.into())));
    fields.extend(outcome.verified_pairs.map(|pairs| ("verified_pairs", pairs.into())));
    outcome.warnings.iter().for_each(|warning| warn(warning));
    fields.push(("seconds", (MonoTime::now().since(started).as_millis() as f64 / 1000.0).into()));
    out.card(fields)?;
    Ok(outcome.summary.incomplete_keyspaces.is_empty())
}

fn print_plan(plan: &Plan) {
    let name = plan
        .target_keyspace
        .as_ref()
        .map(|name| format!(" ({name})"))
        .unwrap_or_default();
    let (target, totals) = (format!("{}{name}", plan.target), plan.summary.totals);
    eprintln!(
        "plan for {}, taken at {}:",
        plan.summary.location,
        snapshot_time(&plan.summary).as_deref().unwrap_or("an unknown time")
    );
    if plan.regions_with_data > 0 {
        eprintln!("  DELETE {target}; regions with data: {}", plan.regions_with_data);
    }
    for keyspace in &plan.new_keyspaces {
        eprintln!("  create keyspace {keyspace}");
    }
    if plan.starts_enforcing_grants {
        eprintln!("  enforce grants, so that other certificates need one too, except for admins and peers");
    }
    if plan.new_grants + plan.new_quotas > 0 {
        eprintln!("  add grants: {}, and quotas: {}", plan.new_grants, plan.new_quotas);
    }
    if plan.replaced_etcd_keys > 0 {
        eprintln!("  REPLACE or DELETE etcd keys: {}", plan.replaced_etcd_keys);
    }
    if plan.new_etcd_keys > 0 {
        eprintln!("  add etcd keys: {}", plan.new_etcd_keys);
    }
    for setting in &plan.changed_settings {
        eprintln!("  set {setting}");
    }
    for rule in &plan.changed_rules {
        eprintln!("  set placement rule {rule}");
    }
    if let Some(files) = plan.resumed_files {
        eprintln!("  resume an interrupted restore after {files} of {} files", totals.files);
    }
    let (bytes, per_store) = (size(totals.bytes), size(plan.bytes_per_store));
    eprintln!("  restore {target} from {bytes} of data, which takes about {per_store} on each store");
    for store in &plan.down_stores {
        eprintln!("  skip store {store}, which is down and catches up when it returns");
    }
    plan.warnings.iter().for_each(|warning| warn(warning));
}

fn warn(warning: &str) {
    eprintln!("warning: {warning}");
}

impl RestoreArgs {
    fn destination(&self, out: &Output<impl Write>) -> Result<Option<Destination>> {
        let keyspace = keyspace(super::api(self.into_keyspace.as_deref()));
        let parse = |prefix: Option<&str>| out.form.parse_key(prefix.unwrap_or_default());
        let old_prefix = self.keys.flags.prefix.as_deref().filter(|_| self.into_prefix.is_some());
        let destination = Destination {
            keyspace,
            old_prefix: parse(old_prefix)?,
            new_prefix: parse(self.into_prefix.as_deref())?,
        };
        Ok((self.into_keyspace.is_some() || self.into_prefix.is_some()).then_some(destination))
    }
}

impl ReadArgs {
    async fn load(&self, global: &Args, url: &str) -> Result<(Location, ReadOptions)> {
        let ((location, read), api_version) = (
            Box::pin(source::resolve(global, url, &self.key)).await?,
            self.source_api_version,
        );
        Ok((location, ReadOptions { api_version, ..read }))
    }
}

impl SelectionArgs {
    pub fn parse(&self, global: &Args, out: &Output<impl Write>) -> Result<Selection> {
        Ok(Selection {
            keyspace: keyspace(options(global).api),
            range: self.flags.range(out.form)?,
        })
    }
}

fn keyspace(api: Api) -> Option<Keyspace> {
    match api {
        Api::V1 => None,
        Api::V2(keyspace) => Some(keyspace),
    }
}

fn parse_rate(text: &str) -> Result<u64> {
    let rate = if text == "0" {
        ByteSize(0)
    } else {
        text.parse().map_err(anyhow::Error::msg)?
    };
    ensure!(
        rate.0 == 0 || rate >= BackupConfig::RATE_MIN,
        "expected 0 or at least {}",
        BackupConfig::RATE_MIN
    );
    Ok(rate.0)
}

fn bytes(out: &Output<impl Write>, bytes: u64) -> Value {
    if out.is_json() { bytes.into() } else { size(bytes).into() }
}

fn fields(out: &Output<impl Write>, summary: &Summary) -> Vec<Field> {
    vec![
        ("location", summary.location.clone().into()),
        ("time", snapshot_time(summary).into()),
        ("snapshot_ts", summary.snapshot_ts.0.into()),
        ("api_version", summary.api_version.clone().into()),
        ("base", summary.base.clone().into()),
        ("files", summary.totals.files.into()),
        ("pairs", summary.totals.pairs.into()),
        ("bytes", bytes(out, summary.totals.bytes)),
        ("stored_bytes", bytes(out, summary.totals.stored_bytes)),
        ("cluster_id", summary.cluster_id.into()),
        ("range", summary.coverage.to_string().into()),
        ("keyspaces", summary.keyspaces.clone().into()),
        ("format", summary.format.into()),
        ("incomplete_keyspaces", summary.incomplete_keyspaces.clone().into()),
    ]
}

/// The files of a restore also hold other keys and overwritten values, so their `pairs` would only confuse a reader.
fn restore_fields(out: &Output<impl Write>, summary: &Summary) -> Vec<Field> {
    let mut fields = fields(out, summary);
    fields.retain(|(name, _)| out.is_json() || *name != "pairs");
    fields
}

/// BR's raw backups have no timestamp.
fn snapshot_time(summary: &Summary) -> Option<String> {
    (summary.snapshot_ts != Ts(0)).then(|| clock_time(summary.time()))
}

/// Shows one bar for each phase that has work to do.
pub fn progress_bars() -> impl Fn(backup::Progress) {
    let shown = RefCell::new(None::<(backup::Progress, Progress)>);
    move |now| {
        let mut shown = shown.borrow_mut();
        shown.take_if(|(last, _)| last.phase != now.phase || last.bytes > now.bytes);
        if now.total > 0 {
            let (last, bar) = shown.get_or_insert_with(|| (now, Progress::start(now.phase.to_owned(), now.total as usize)));
            bar.add_bytes(now.bytes - last.bytes);
            bar.set(now.done as usize);
            *last = now;
        }
    }
}
