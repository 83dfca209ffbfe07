//! `backup schedule`: the backups and the standby that `ferrite agent` runs.

pub(super) mod show;

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base::TimeSpan;
use pd::backups::{check_name, problems};
use pd::role::Role;
use pd_server::backups::Summary;
use proto::ferrite_agent::edit::Kind;
use proto::ferrite_agent::{Backups, Done, Outcome, Schedule, Spec};
use recovery::lease;
use recovery::schedules::Link;

use super::{parse_rate, retention};
use crate::Args;
use crate::output::Output;

const EXAMPLES: &str = "\
Examples:
  ferrite ctl backup schedule create nightly --to offsite --every 24h --continuous --keep 14d
  ferrite ctl backup schedule create shop --to offsite --every 1h --keep 2d --keyspace shop
  ferrite ctl backup list nightly --keyspace shop

The configuration of `ferrite agent` defines names such as `offsite`.
See docs/operate/schedule-backups.md.";

/// Have `ferrite agent` take, verify, rehearse and prune backups.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct ScheduleArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the schedules and their state (the default).
    List,
    Create(CreateArgs),
    /// Change the intervals, the retention or the rate limit of a schedule.
    Set {
        name: String,
        #[command(flatten)]
        options: Options,
        /// Confirm a shorter --keep, which deletes backups after the next one.
        #[arg(long)]
        yes: bool,
    },
    /// Take a backup now, and retry failed tasks at once.
    Run {
        name: String,
        /// Wait until the backup is verified; exit code 1 if it fails.
        #[arg(long)]
        wait: bool,
    },
    /// Stop the tasks of a schedule, and start none. The status reports it once it is overdue.
    Pause {
        name: String,
    },
    /// Continue a paused schedule. One backup makes up for those that it has missed.
    Resume {
        #[arg(required_unless_present = "moved")]
        name: Option<String>,
        /// Confirm that this cluster has moved to new addresses and is no copy, and continue all that the move has paused.
        #[arg(long, conflicts_with = "name")]
        moved: bool,
    },
    /// Stop and remove a schedule; exit code 1 if there is none of this name. Its backups stay.
    Remove {
        name: String,
        /// Confirm that its protection ends.
        #[arg(long)]
        yes: bool,
    },
    /// List the latest runs of a schedule.
    History {
        name: String,
    },
    /// List the running agents, with their destinations and sources.
    Agents,
}

/// Create a schedule for the cluster, or for --keyspace. Its first backup starts at once.
#[derive(Debug, clap::Args)]
struct CreateArgs {
    /// The schedule's name, which is also that of its directory in the destination.
    name: String,
    /// The name of a destination in the agents' configuration.
    #[arg(long, value_name = "NAME", requires = "every")]
    to: String,
    #[command(flatten)]
    options: Options,
    /// Also write every change to a log, so that any time can be restored.
    #[arg(long)]
    continuous: bool,
}

#[derive(Debug, clap::Args)]
struct Options {
    /// The time between two backups, such as 24h.
    #[arg(long, value_name = "SPAN", value_parser = parse_span_ms)]
    every: Option<u64>,
    /// The time between two full backups, such as 7d. The others are increments, for which GC is held back [default: auto, which
    /// is up to 7 intervals if GC keeps versions for that interval anyway].
    #[arg(long, value_name = "SPAN|auto", value_parser = parse_full_every_ms)]
    full_every: Option<u64>,
    /// Align the backups with this time of day in UTC [default: the time of the schedule's creation].
    #[arg(long, value_name = "HH:MM", value_parser = parse_time_of_day_ms)]
    at: Option<u64>,
    /// Keep this much before the latest verified backup restorable, such as 14d, and delete the rest [default: forever].
    #[arg(long, value_name = "SPAN|forever", value_parser = parse_keep_ms)]
    keep: Option<u64>,
    /// Bytes per second and store; 0 is unlimited [default: each store's backup.rate-limit].
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    rate_limit: Option<u64>,
    /// The time between two rehearsals of a sample of the backups [default: 7d].
    #[arg(long, value_name = "SPAN|never", value_parser = parse_rehearse_every_ms)]
    rehearse_every: Option<u64>,
    /// Use a destination without a key although the cluster encrypts its data.
    #[arg(long)]
    allow_unencrypted: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &ScheduleArgs) -> Result<bool> {
    let link = Link::connect(&crate::site(global)).await?;
    let keyspace = match &global.keyspace {
        Some(_) => crate::keyspace_id(global, &crate::connect_for_job(global).await?).await?,
        None => None,
    };
    let (backups, now_ms) = link.list().await?;
    let find = |name: &str| find(&backups, name, keyspace);
    match args.action.as_ref().unwrap_or(&Action::List) {
        Action::List => {
            let (jobs, clock) = (lease::list(&link.connections).await?, link.pd().clock_map().await?);
            let summary = |schedule: &Schedule| Summary::of(schedule, &backups.agents, &jobs, &clock, now_ms);
            show::schedules(out, &backups, keyspace, now_ms, summary)?;
        }
        Action::Create(args) => create(global, &link, &backups, args, keyspace).await?,
        Action::Set { name, options, yes } => set(&link, find(name)?, options, *yes).await?,
        Action::Run { name, wait } => {
            let is_standby = find(name)?.spec().is_standby;
            ensure!(!(*wait && is_standby), "a standby takes no backups; omit --wait");
            link.edit(name, Kind::RunNow(Done {})).await?;
            if *wait {
                let run = link.wait_for_backup(name, backups.last_run_id).await?;
                out.card(show::run_fields(&run))?;
                return Ok(run.outcome() == Outcome::Succeeded && run.error.is_empty());
            }
        }
        Action::Pause { name } => _ = link.pause(find(name)?).await?,
        Action::Resume { name: Some(name), .. } => link.resume(find(name)?).await?,
        Action::Resume { name: None, .. } => {
            ensure!(keyspace.is_none(), "--moved applies to the whole cluster; omit --keyspace");
            for name in link.resume_moved().await? {
                eprintln!("resumed schedule {name}");
            }
        }
        Action::Remove { name, .. } if backups.schedules.iter().all(|schedule| schedule.name != *name) => {
            eprintln!("there is no such schedule; see `ferrite ctl backup schedule`");
            return Ok(false);
        }
        Action::Remove { name, yes } => {
            ensure!(
                *yes,
                "later writes will not be protected: pass --yes to remove schedule {name}"
            );
            let schedule = find(name)?;
            link.remove(schedule).await?;
            if schedule.spec().is_standby && is_standby(&link).await? {
                eprintln!("the cluster stays a standby until `ferrite ctl standby promote`; see `ferrite ctl job`");
            } else if schedule.spec().is_continuous {
                eprintln!("raw writes are still journaled; unless something else watches them, run `ferrite ctl feed disable`");
            }
        }
        Action::History { name } => show::history(out, find(name)?)?,
        Action::Agents => show::agents(out, &backups)?,
    }
    Ok(true)
}

/// Creates the schedule that keeps this cluster a standby.
pub async fn create_standby(global: &Args, name: &str, spec: Spec) -> Result<()> {
    let source = &spec.place;
    ensure!(
        global.keyspace.is_none(),
        "agents keep only a whole cluster a standby; omit --keyspace, or use `ferrite ctl standby follow`"
    );
    check_name("the schedule", name)?;
    check_name("the source", source).context("pass a name from the agents' configuration, not an address or a file")?;
    let link = Link::connect(&crate::site(global)).await?;
    let (backups, _) = link.list().await?;
    // This corrects a mistyped source.
    if let Ok(old) = find(&backups, name, None)
        && old.spec().is_standby
        && old.spec().place != *source
    {
        ensure!(
            !is_standby(&link).await?,
            "schedule {name} already follows source {}; to change that, first run `ferrite ctl backup schedule \
             remove {name} --yes`",
            old.spec().place
        );
        link.remove(old).await?;
    }
    link.start_standby(name, spec).await?;
    warn_of_problems(&link, name).await
}

async fn is_standby(link: &Link) -> Result<bool> {
    Ok(lease::roles(&link.connections).await?.of_cluster() == Role::Standby)
}

fn find<'a>(backups: &'a Backups, name: &str, keyspace: Option<u32>) -> Result<&'a Schedule> {
    let schedule = recovery::schedules::find(backups, name)?;
    ensure!(
        keyspace.is_none() || keyspace == schedule.spec().keyspace_id,
        "schedule {name} covers other keys than --keyspace; omit that flag"
    );
    Ok(schedule)
}

async fn create(global: &Args, link: &Link, backups: &Backups, args: &CreateArgs, keyspace_id: Option<u32>) -> Result<()> {
    let place = &args.to;
    // A URL with credentials must not reach PD and its audit log.
    check_name("the schedule", &args.name)?;
    check_name("the value", place).context("--to takes a name from the agents' configuration, not an address")?;
    let spec = args.options.apply(Spec {
        place: place.clone(),
        keyspace_id,
        is_continuous: args.continuous,
        ..Spec::default()
    });
    // A destination that no agent has yet is checked by each run.
    let mut places = backups.agents.iter().flat_map(|agent| &agent.places);
    if !spec.allows_unencrypted && places.any(|it| it.name == *place && !it.is_source && it.key_fingerprint.is_empty()) {
        let policy = crate::tenants::Link::connect(global).await?.describe().await?.policy;
        ensure!(
            !policy.unwrap_or_default().requires_encryption(),
            recovery::agent::UNENCRYPTED
        );
    }
    warn_of_short_retention(&spec);
    link.edit(&args.name, Kind::Create(spec)).await?;
    warn_of_problems(link, &args.name).await
}

/// Also warns if no agent can run the schedule.
async fn warn_of_problems(link: &Link, name: &str) -> Result<()> {
    let (backups, now_ms) = link.list().await?;
    let schedule = find(&backups, name, None)?;
    if schedule.is_dormant() {
        eprintln!("schedule {name} follows the primary, and runs here after a switchover or a failover");
    }
    for problem in problems(schedule, &backups.agents, now_ms) {
        eprintln!("warning: {}; see `ferrite ctl status`", problem.text);
    }
    Ok(())
}

async fn set(link: &Link, schedule: &Schedule, options: &Options, yes: bool) -> Result<()> {
    let (old, new) = (schedule.spec(), options.apply(schedule.spec().clone()));
    warn_of_short_retention(&new);
    let keeps_less = new.keep_ms > 0 && (old.keep_ms == 0 || new.keep_ms < old.keep_ms);
    ensure!(
        yes || !keeps_less,
        "nothing was changed: pass --yes to delete the backups that are older than the new --keep"
    );
    Ok(link.edit(&schedule.name, Kind::Replace(new)).await?)
}

fn warn_of_short_retention(spec: &Spec) {
    retention::maybe_warn(Duration::from_millis(spec.keep_ms), Duration::from_millis(spec.every_ms));
}

impl Options {
    fn apply(&self, spec: Spec) -> Spec {
        Spec {
            every_ms: self.every.unwrap_or(spec.every_ms),
            full_every_ms: self.full_every.unwrap_or(spec.full_every_ms),
            anchor_ms: self.at.or(spec.anchor_ms),
            keep_ms: self.keep.unwrap_or(spec.keep_ms),
            rate_limit: self.rate_limit.or(spec.rate_limit),
            rehearse_every_ms: self.rehearse_every.or(spec.rehearse_every_ms),
            allows_unencrypted: self.allow_unencrypted || spec.allows_unencrypted,
            ..spec
        }
    }
}

fn parse_span_ms(text: &str) -> Result<u64> {
    let span: TimeSpan = text.parse().map_err(anyhow::Error::msg)?;
    // PD checks the range, but would take zero for `forever`.
    Ok(span.0.as_millis().max(1).try_into()?)
}

fn parse_full_every_ms(text: &str) -> Result<u64> {
    if text == "auto" { Ok(0) } else { parse_span_ms(text) }
}

fn parse_rehearse_every_ms(text: &str) -> Result<u64> {
    if text == "never" { Ok(0) } else { parse_span_ms(text) }
}

fn parse_keep_ms(text: &str) -> Result<u64> {
    if text == "forever" { Ok(0) } else { parse_span_ms(text) }
}

fn parse_time_of_day_ms(text: &str) -> Result<u64> {
    let time = jiff::civil::Time::strptime("%H:%M", text)
        .ok()
        .context("expected a time such as 03:00")?;
    Ok((time.hour() as u64 * 60 + time.minute() as u64) * 60_000)
}
