//! `keyspace`: lists, creates, disables, removes and undeletes the named keyspaces of API V2, and sets their quotas.

use std::io::Write;

use anyhow::ensure;
use base::{ByteSize, TimeSpan, WallTime};
use proto::ferrite_pd::{KeyspacesRequest, MakeKeyspaceRequest};
use proto::ferrite_tenant::change::Kind;
use proto::ferrite_tenant::{Priority, RemoveKeyspace, SetQuota, SetState, Usage};
use proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use serde_json::Value;

use super::output::{Field, Output, clock_time, size};
use super::schedule::asked;
use crate::tenants::Link;
use crate::{Args, connect};

const EXAMPLES: &str = "\
Examples:
  ferrite ctl keyspace
  ferrite ctl keyspace create shop             create a keyspace
  ferrite ctl --keyspace shop put greeting hello
  ferrite ctl keyspace create log --id 7       name the data that clients wrote under id 7
  ferrite ctl keyspace quota shop --space 10GiB --rate 5000
  ferrite ctl keyspace quota log --gc-life-time 10m --priority low
  ferrite ctl keyspace usage
  ferrite ctl keyspace disable shop
  ferrite ctl keyspace remove shop --yes
  ferrite ctl keyspace undelete shop           within 24 hours";

const GRACE_SECONDS: u64 = 24 * 3600;
const PRIORITIES: [(&str, Priority); 3] = [("low", Priority::Low), ("medium", Priority::Medium), ("high", Priority::High)];

/// List, create, limit, disable, remove or undelete keyspaces (API V2).
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct KeyspaceArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List keyspaces (the default).
    List,
    /// Create a keyspace.
    Create {
        /// Up to 64 letters, digits, `-` and `_`; not digits alone.
        name: String,
        /// An unused id up to 16777215. Existing data under that id joins the keyspace [default: the next from 1024].
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        id: Option<u32>,
    },
    /// Show the space, the request rate and the quotas of each keyspace.
    Usage,
    /// Set the quotas, the GC life time or the priority of a keyspace. 0 removes one.
    #[command(group = clap::ArgGroup::new("quota").required(true).multiple(true))]
    Quota {
        name: String,
        /// The size of one replica on disk, such as 10GiB. Above it, only reads and deletes work.
        #[arg(long, value_name = "SIZE", value_parser = parse_space, group = "quota")]
        space: Option<ByteSize>,
        /// Requests per second, in all stores together.
        #[arg(long, value_name = "N", group = "quota")]
        rate: Option<u64>,
        /// How long old versions stay readable, such as 10m or 7d, instead of pd.gc-life-time. GC removes older ones permanently.
        #[arg(long = "gc-life-time", value_name = "SPAN", value_parser = parse_life_time, group = "quota")]
        gc_life: Option<TimeSpan>,
        /// Its share of a busy store: low, medium or high. Its requests cannot ask for more.
        #[arg(long, value_parser = parse_priority, group = "quota")]
        priority: Option<Priority>,
    },
    /// Reject all reads and writes of a keyspace, and keep its data. Exit code 1 if a node that may be running has not
    /// confirmed it.
    Disable { name: String },
    /// Serve a disabled keyspace again.
    Enable { name: String },
    /// Remove a disabled keyspace. After a grace period, its data and grants are erased, and its name and id cannot be used again.
    Remove {
        name: String,
        /// Confirm the removal.
        #[arg(long, required = true)]
        yes: bool,
        /// How long `keyspace undelete` can bring it back. The cluster's downtime does not count [default: 24h].
        #[arg(long, value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
        grace: Option<TimeSpan>,
        /// Erase it at once, so that only a backup can bring it back.
        #[arg(long, conflicts_with = "grace")]
        erase_now: bool,
    },
    /// Bring a removed keyspace back with its data, grants and quotas, and enable it.
    Undelete { name: String },
}

/// Runs `keyspace`.
pub async fn run(args: &Args, out: &mut Output<impl Write>, keyspace: &KeyspaceArgs) -> anyhow::Result<bool> {
    match keyspace.action.as_ref().unwrap_or(&Action::List) {
        Action::List => list(args, out).await?,
        Action::Create { name, id } => create(args, out, name, *id).await?,
        Action::Usage => usage(args, out).await?,
        Action::Quota {
            name,
            space,
            rate,
            gc_life,
            priority,
        } => {
            let mut link = Link::connect(args).await?;
            let quota = SetQuota {
                keyspace: link.keyspace(name).await?.id,
                space_bytes: space.map(|space| space.0),
                requests_per_second: *rate,
                gc_life_time_ms: gc_life.map(|life| life.0.as_millis().try_into().unwrap_or(u64::MAX)),
                priority: priority.map(i32::from),
            };
            link.change(Kind::SetQuota(quota)).await?;
        }
        Action::Disable { name } => return set_state(args, name, KeyspaceState::Disabled).await,
        Action::Enable { name } => _ = set_state(args, name, KeyspaceState::Enabled).await?,
        Action::Remove {
            name, grace, erase_now, ..
        } => remove(args, name, *grace, *erase_now).await?,
        Action::Undelete { name } => undelete(args, name).await?,
    }
    Ok(true)
}

async fn list(args: &Args, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    let client = connect(args).await?;
    let request = KeyspacesRequest {
        cluster_id: client.pd().cluster_id(),
    };
    let answer = asked(&client, |mut link| async move { link.list_keyspaces(request).await }).await?;
    Ok(out.table(answer.keyspaces.iter().map(fields).collect())?)
}

async fn create(args: &Args, out: &mut Output<impl Write>, name: &str, id: Option<u32>) -> anyhow::Result<()> {
    let client = connect(args).await?;
    if let Some(api) = super::inspect::api_version(client.pd()).await? {
        ensure!(
            api == "v2",
            "keyspaces require API V2, but this cluster uses {api}: create a cluster with `ferrite server --api-version v2`"
        );
    }
    let request = MakeKeyspaceRequest {
        cluster_id: client.pd().cluster_id(),
        name: name.to_owned(),
        id: id.unwrap_or_default(),
    };
    let answer = asked(&client, |mut link| async move { link.make_keyspace(request).await }).await?;
    Ok(out.table(answer.keyspaces.iter().map(fields).collect())?)
}

async fn usage(args: &Args, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    let described = Link::connect(args).await?.describe().await?;
    let (limited, is_json) = (described.policy.unwrap_or_default().keyspaces, out.is_json());
    let bytes = |bytes: u64| if is_json { Value::from(bytes) } else { size(bytes).into() };
    let row = |(keyspace, usage): (&KeyspaceMeta, &Usage)| {
        let found = limited.binary_search_by_key(&keyspace.id, |limited| limited.id);
        let quota = found.ok().and_then(|at| limited[at].quota).unwrap_or_default();
        let life = (quota.gc_life_time_ms > 0).then(|| TimeSpan::millis(quota.gc_life_time_ms).to_string());
        let priority = PRIORITIES.into_iter().find(|(_, priority)| *priority == quota.priority());
        let mut row = fields(keyspace);
        row.extend([
            ("space", bytes(usage.space_bytes)),
            (
                "space_quota",
                (quota.space_bytes > 0).then(|| bytes(quota.space_bytes)).into(),
            ),
            ("rate", (usage.requests_per_second.round() as u64).into()),
            ("rate_quota", Some(quota.requests_per_second).filter(|rate| *rate > 0).into()),
            ("throttled", (usage.throttled_per_second.round() as u64).into()),
            ("gc_life_time", life.into()),
            ("priority", priority.map(|(name, _)| name).into()),
        ]);
        row
    };
    Ok(out.table(described.keyspaces.iter().zip(&described.usage).map(row).collect())?)
}

async fn set_state(args: &Args, name: &str, state: KeyspaceState) -> anyhow::Result<bool> {
    let mut link = Link::connect(args).await?;
    let keyspace = link.keyspace(name).await?.id;
    link.change(state_change(keyspace, state)).await?;
    Ok(!link.is_node_cut_off)
}

async fn remove(args: &Args, name: &str, grace: Option<TimeSpan>, erases_now: bool) -> anyhow::Result<()> {
    let mut link = Link::connect(args).await?;
    let keyspace = link.keyspace(name).await?;
    ensure!(
        keyspace.state() != KeyspaceState::Enabled,
        "keyspace `{0}` is enabled: run `ferrite ctl keyspace disable {0}` first, and check that nothing needs it",
        keyspace.name
    );
    if !erases_now && keyspace.state() == KeyspaceState::Disabled {
        // A repetition keeps the period that was chosen before.
        if grace.is_some() || keyspace.erase_seconds().is_none() {
            let (keyspace, grace_seconds) = (keyspace.id, grace.map_or(GRACE_SECONDS, |grace| grace.0.as_secs()));
            link.change(Kind::RemoveKeyspace(RemoveKeyspace { keyspace, grace_seconds }))
                .await?;
        }
        if let Some(time) = erase_time(&link.keyspace(name).await?) {
            eprintln!("the data is erased after {time}; until then, `ferrite ctl keyspace undelete {name}` brings it back");
        }
        return Ok(());
    }
    for state in [KeyspaceState::Archived, KeyspaceState::Tombstone] {
        if keyspace.state() < state {
            link.change(state_change(keyspace.id, state)).await?;
        }
    }
    Ok(())
}

async fn undelete(args: &Args, name: &str) -> anyhow::Result<()> {
    let mut link = Link::connect(args).await?;
    let keyspace = link.keyspace(name).await?;
    ensure!(
        keyspace.state() <= KeyspaceState::Disabled,
        "keyspace `{}` was erased: restore a backup of it with --into-keyspace; see docs/operate/restore-to-a-time.md",
        keyspace.name
    );
    link.change(state_change(keyspace.id, KeyspaceState::Enabled)).await?;
    Ok(())
}

fn erase_time(keyspace: &KeyspaceMeta) -> Option<String> {
    Some(clock_time(WallTime(keyspace.erase_seconds()?.saturating_mul(1000))))
}

fn state_change(keyspace: u32, state: KeyspaceState) -> Kind {
    let state = state.into();
    Kind::SetState(SetState { keyspace, state })
}

fn fields(keyspace: &KeyspaceMeta) -> Vec<Field> {
    vec![
        ("id", keyspace.id.into()),
        ("name", keyspace.name.clone().into()),
        ("state", keyspace.state_name().into()),
    ]
}

/// Requires a unit, because a forgotten one would set a quota that rejects every put.
fn parse_space(text: &str) -> Result<ByteSize, String> {
    match text.parse::<u64>() {
        Ok(0) => Ok(ByteSize(0)),
        Ok(_) => Err(format!("add a unit, such as {text}GiB")),
        Err(_) => text.parse(),
    }
}

fn parse_life_time(text: &str) -> Result<TimeSpan, String> {
    if text == "0" { Ok(TimeSpan::millis(0)) } else { text.parse() }
}

fn parse_priority(text: &str) -> Result<Priority, &'static str> {
    let found = PRIORITIES
        .into_iter()
        .chain([("0", Priority::Unset)])
        .find(|(name, _)| *name == text);
    found
        .map(|(_, priority)| priority)
        .ok_or("expected low, medium, high, or 0 for none")
}
