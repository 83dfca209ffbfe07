//! `scheduler`, `operator`, `hot`, `store drain`: controls how regions are distributed across stores.

use std::future::Future;
use std::io::Write;
use std::time::Duration;

use anyhow::{bail, ensure};
use base::{MonoTime, TimeSpan};
use client::RawClient;
use proto::ferrite_pd::add_operator_request::Kind as Order;
use proto::ferrite_pd::pd_peers_client::PdPeersClient;
use proto::ferrite_pd::schedule::Kind;
use proto::ferrite_pd::{
    AddOperatorRequest, HotRequest, LocationLabels, MovePeer, OperatorsRequest, RemoveOperatorRequest, Schedule, ScheduleRequest,
    Scheduler, SchedulerPause, SchedulerSwitch, SchedulingAnswer, SchedulingRequest, StoreLimit,
};
use serde_json::json;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::listing::ListAction;
use super::member::{is_accepted, leader};
use super::output::Output;

/// The interval between attempts while PD has no leader.
const PAUSE: Duration = Duration::from_millis(100);

const STORE_EXAMPLES: &str = "\
Examples:
  ferrite ctl store                   all stores
  ferrite ctl store 4                 details of one store
  ferrite ctl store drain 4           move everything off it, then remove it
  ferrite ctl store remove 4 --yes    its disk is lost: remove it immediately
  ferrite ctl store limit all 16      move more replicas at a time";

const SCHEDULER_EXAMPLES: &str = "\
Examples:
  ferrite ctl placement scheduler list
  ferrite ctl placement scheduler location-labels zone,host    spread over zones, then hosts
  ferrite ctl placement scheduler add evict-leader 4           keep leaders off a store
  ferrite ctl placement scheduler pause balance-region 10m     leave regions where they are";

const OPERATOR_EXAMPLES: &str = "\
Examples:
  ferrite ctl placement operator                             list the running operators
  ferrite ctl placement operator add transfer-leader 7 3     make store 3 the leader of region 7
  ferrite ctl placement operator add transfer-peer 7 1 3     move its replica from store 1 to 3
  ferrite ctl placement operator remove 7                    cancel the operator of region 7";

/// List, show, drain or remove stores.
#[derive(Debug, clap::Args)]
#[command(after_help = STORE_EXAMPLES)]
pub struct StoreArgs {
    pub id: Option<u64>,
    #[command(subcommand)]
    pub action: Option<StoreAction>,
}

#[derive(Debug, clap::Subcommand)]
pub enum StoreAction {
    /// List stores (the default).
    List,
    /// Move all replicas off a store, then remove it permanently.
    ///
    /// It is rejected unless the other stores that are up can satisfy the placement rules.
    Drain { id: u64 },
    /// Cancel the drain of a store.
    Keep { id: u64 },
    /// Permanently remove a store whose disk is lost.
    ///
    /// It must have been down for 20 s. Its replicas are recreated elsewhere. It is rejected if a region could then have no
    /// quorum, which needs `ferrite ctl unsafe-recover` instead.
    Remove {
        id: u64,
        /// Confirm the change.
        #[arg(long)]
        yes: bool,
    },
    /// Limit how many replicas can move to a store at once. 0 restores the default of 4.
    Limit {
        /// Id, or `all` for stores without a limit of their own.
        store: String,
        #[arg(value_name = "REPLICAS")]
        copies: u32,
    },
}

impl StoreArgs {
    /// Returns the change to make, or `None` for a command that only reads.
    pub fn change(&self) -> anyhow::Result<Option<Kind>> {
        ensure!(
            self.id.is_none() || self.action.is_none(),
            "a store's id cannot come before a subcommand: write `store ID` or `store SUBCOMMAND ID`"
        );
        Ok(Some(match self.action.as_ref().unwrap_or(&StoreAction::List) {
            StoreAction::List => return Ok(None),
            StoreAction::Drain { id } => Kind::DrainStore(*id),
            StoreAction::Keep { id } => Kind::KeepStore(*id),
            StoreAction::Remove { id, yes: true } => Kind::LoseStore(*id),
            StoreAction::Remove { id, .. } => bail!("removing store {id} cannot be undone: pass --yes to confirm"),
            StoreAction::Limit { store, copies } => {
                let store = match store.as_str() {
                    "all" => 0,
                    id => id
                        .parse()
                        .map_err(|_| anyhow::anyhow!("{id} is not a store: expected an id or `all`"))?,
                };
                let arriving_max = *copies;
                Kind::StoreLimit(StoreLimit { store, arriving_max })
            }
        }))
    }
}

/// Manage the schedulers that balance regions across stores.
#[derive(Debug, clap::Args)]
#[command(after_help = SCHEDULER_EXAMPLES)]
pub struct SchedulerArgs {
    #[command(subcommand)]
    action: Option<SchedulerAction>,
}

#[derive(Debug, clap::Subcommand)]
enum SchedulerAction {
    /// List the schedulers, and whether they run (the default).
    List,
    /// Start a scheduler.
    Add {
        scheduler: Name,
        /// For evict-leader and grant-leader.
        store: Option<u64>,
    },
    /// Stop a scheduler.
    Remove {
        scheduler: Name,
        /// For evict-leader and grant-leader.
        store: Option<u64>,
    },
    /// Pause a scheduler for a while, such as 10m.
    Pause {
        scheduler: Name,
        #[arg(value_name = "SPAN", value_parser = str::parse::<TimeSpan>)]
        time: TimeSpan,
    },
    /// Resume a paused scheduler.
    Resume { scheduler: Name },
    /// Keep a store from leading regions.
    EvictLeaders { store: u64 },
    /// Let a store lead regions again.
    AdmitLeaders { store: u64 },
    /// Turn balancing over the stores `on` (the default) or `off`.
    Balance { state: Switch },
    /// Set the store labels across which replicas are spread.
    ///
    /// List them from the largest failure domain to the smallest, such as `zone,host`.
    LocationLabels {
        #[arg(value_delimiter = ',', required_unless_present = "clear")]
        keys: Vec<String>,
        /// Stop spreading replicas.
        #[arg(long, conflicts_with = "keys")]
        clear: bool,
    },
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum Switch {
    On,
    Off,
}

/// A scheduler's name.
#[derive(Clone, Copy, Debug, PartialEq, clap::ValueEnum)]
pub enum Name {
    BalanceLeader,
    BalanceRegion,
    HotRegion,
    MergeRegion,
    /// Moves leaders at random, for tests.
    ShuffleLeader,
    /// Moves replicas at random, for tests.
    ShuffleRegion,
    /// Moves all leaders off a store.
    EvictLeader,
    /// Makes a store the leader of all its regions.
    GrantLeader,
}

impl Name {
    /// Returns the scheduler to turn on or off, or `None` for those that apply to one store.
    fn scheduler(self) -> Option<Scheduler> {
        match self {
            Name::BalanceLeader => Some(Scheduler::BalanceLeader),
            Name::BalanceRegion => Some(Scheduler::BalanceRegion),
            Name::HotRegion => Some(Scheduler::HotRegion),
            Name::MergeRegion => Some(Scheduler::MergeRegion),
            Name::ShuffleLeader => Some(Scheduler::ShuffleLeader),
            Name::ShuffleRegion => Some(Scheduler::ShuffleRegion),
            Name::EvictLeader | Name::GrantLeader => None,
        }
    }
}

/// Returns the name that `ctl` prints and accepts.
fn scheduler_name(scheduler: Scheduler) -> String {
    scheduler.as_str_name().to_lowercase().replace('_', "-")
}

fn switch(name: Name, store: Option<u64>, on: bool) -> anyhow::Result<Kind> {
    Ok(match (name.scheduler(), store) {
        (Some(scheduler), None) => Kind::Scheduler(SchedulerSwitch {
            scheduler: scheduler as i32,
            on,
        }),
        (Some(_), Some(_)) => bail!("this scheduler takes no store"),
        (None, None) => bail!("this scheduler needs a store"),
        (None, Some(store)) => match (name, on) {
            (Name::GrantLeader, true) => Kind::GrantLeaders(store),
            (Name::GrantLeader, false) => Kind::RevokeLeaders(store),
            (_, true) => Kind::EvictLeaders(store),
            (_, false) => Kind::AdmitLeaders(store),
        },
    })
}

fn pause(name: Name, for_seconds: u64) -> anyhow::Result<Kind> {
    let Some(scheduler) = name.scheduler() else {
        bail!("this scheduler cannot be paused: remove it instead");
    };
    Ok(Kind::Pause(SchedulerPause {
        scheduler: scheduler as i32,
        for_seconds,
        until_seconds: 0,
    }))
}

impl SchedulerAction {
    /// Returns the change to make, or `None` for a command that only reads.
    fn change(&self) -> anyhow::Result<Option<Kind>> {
        Ok(Some(match self {
            SchedulerAction::List => return Ok(None),
            SchedulerAction::Add { scheduler, store } => switch(*scheduler, *store, true)?,
            SchedulerAction::Remove { scheduler, store } => switch(*scheduler, *store, false)?,
            SchedulerAction::Pause { scheduler, time } if time.0.as_secs() == 0 => {
                bail!("{scheduler:?} needs a pause of whole seconds")
            }
            SchedulerAction::Pause { scheduler, time } => pause(*scheduler, time.0.as_secs())?,
            SchedulerAction::Resume { scheduler } => pause(*scheduler, 0)?,
            SchedulerAction::EvictLeaders { store } => Kind::EvictLeaders(*store),
            SchedulerAction::AdmitLeaders { store } => Kind::AdmitLeaders(*store),
            SchedulerAction::Balance { state } => Kind::Balance(matches!(state, Switch::On)),
            SchedulerAction::LocationLabels { keys, .. } => Kind::LocationLabels(LocationLabels { keys: keys.clone() }),
        }))
    }
}

/// Runs `scheduler`.
pub async fn scheduler(
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &SchedulerArgs,
    time: Duration,
) -> anyhow::Result<bool> {
    if let Some(kind) = args.action.as_ref().unwrap_or(&SchedulerAction::List).change()? {
        return change(client, kind, time).await;
    }
    let answer = settings(client).await?;
    let settings = answer.scheduling.unwrap_or_default();
    let state = |on: bool, paused: u64| match (on, paused) {
        (false, _) => "off".to_owned(),
        (true, 0) => "on".to_owned(),
        (true, seconds) => format!("paused for {seconds}s"),
    };
    let switched = answer
        .schedulers
        .iter()
        .map(|one| (scheduler_name(one.scheduler()), state(one.on, one.paused_seconds), Vec::new()));
    let of_stores = [
        ("evict-leader", settings.evict_leaders),
        ("grant-leader", settings.grant_leaders),
    ];
    let of_stores = of_stores
        .into_iter()
        .map(|(name, stores)| (name.to_owned(), state(!stores.is_empty(), 0), stores));
    let rows = switched
        .chain(of_stores)
        .map(|(name, state, stores)| vec![("scheduler", name.into()), ("state", state.into()), ("stores", json!(stores))]);
    out.table(rows.collect())?;
    Ok(true)
}

/// Sends one request to PD's leader.
pub(super) async fn asked<A, F>(client: &RawClient, ask: impl FnOnce(PdPeersClient<Channel>) -> F) -> anyhow::Result<A>
where
    F: Future<Output = Result<Response<A>, Status>>,
{
    let Some((link, _)) = leader(client).await? else {
        bail!("PD has no leader; see `ferrite ctl member`");
    };
    match ask(link).await {
        Ok(answer) => Ok(answer.into_inner()),
        Err(status) => bail!("{}", status.message()),
    }
}

/// Returns the current scheduling settings.
pub(super) async fn settings(client: &RawClient) -> anyhow::Result<SchedulingAnswer> {
    let cluster_id = client.pd().cluster_id();
    let ask = |mut link: PdPeersClient<Channel>| async move { link.get_scheduling(SchedulingRequest { cluster_id }).await };
    asked(client, ask).await
}

/// Applies a scheduling change, with the timeout `time`.
pub async fn change(client: &RawClient, kind: Kind, time: Duration) -> anyhow::Result<bool> {
    let (cluster_id, deadline) = (client.pd().cluster_id(), MonoTime::now() + time);
    while MonoTime::now() < deadline {
        if let Some((mut link, _)) = leader(client).await? {
            let change = Some(Schedule {
                kind: Some(kind.clone()),
            });
            if is_accepted(link.change_schedule(ScheduleRequest { cluster_id, change }).await)? {
                return Ok(true);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    bail!("PD has no leader; see `ferrite ctl member`")
}

/// List, add or cancel operators, which move leaders and replicas.
#[derive(Debug, clap::Args)]
#[command(after_help = OPERATOR_EXAMPLES)]
pub struct OperatorArgs {
    #[command(subcommand)]
    action: Option<OperatorAction>,
}

#[derive(Debug, clap::Subcommand)]
enum OperatorAction {
    /// List running operators (the default).
    List,
    /// Move a region.
    #[command(subcommand)]
    Add(ManualOperator),
    /// Cancel a region's operator.
    Remove { region: u64 },
}

#[derive(Debug, clap::Subcommand)]
enum ManualOperator {
    /// Transfer leadership to the replica on another store.
    TransferLeader { region: u64, to_store: u64 },
    /// Move a replica from one store to another.
    TransferPeer { region: u64, from_store: u64, to_store: u64 },
    /// Move the replicas and the leader to stores with few regions of the same group.
    Scatter {
        region: u64,
        #[arg(long, default_value = "")]
        group: String,
    },
}

impl ManualOperator {
    fn order(&self) -> (u64, Order) {
        match self {
            ManualOperator::TransferLeader { region, to_store } => (*region, Order::TransferLeader(*to_store)),
            ManualOperator::TransferPeer {
                region,
                from_store,
                to_store,
            } => {
                let (from_store, to_store) = (*from_store, *to_store);
                (*region, Order::MovePeer(MovePeer { from_store, to_store }))
            }
            ManualOperator::Scatter { region, group } => (*region, Order::Scatter(group.clone())),
        }
    }
}

/// Runs `operator`.
pub async fn operator(client: &RawClient, out: &mut Output<impl Write>, args: &OperatorArgs) -> anyhow::Result<bool> {
    let cluster_id = client.pd().cluster_id();
    match &args.action {
        None | Some(OperatorAction::List) => operators(client, out).await,
        Some(OperatorAction::Add(wish)) => {
            let (region_id, kind) = wish.order();
            let request = AddOperatorRequest {
                cluster_id,
                region_id,
                kind: Some(kind),
            };
            asked(client, |mut link| async move { link.add_operator(request).await }).await?;
            Ok(true)
        }
        Some(OperatorAction::Remove { region }) => {
            let request = RemoveOperatorRequest {
                cluster_id,
                region_id: *region,
            };
            asked(client, |mut link| async move { link.remove_operator(request).await }).await?;
            Ok(true)
        }
    }
}

/// Lists the running operators.
async fn operators(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let cluster_id = client.pd().cluster_id();
    let answer = asked(client, |mut link| async move {
        link.get_operators(OperatorsRequest { cluster_id }).await
    })
    .await?;
    if answer.operators.is_empty() {
        eprintln!("no operators are running");
    }
    let rows = answer.operators.into_iter().map(|order| {
        vec![
            ("region", order.region_id.into()),
            ("order", order.kind.into()),
            ("store", order.peer.map_or(0, |peer| peer.store_id).into()),
            ("age_seconds", order.age_seconds.into()),
            ("reason", order.reason.into()),
        ]
    });
    out.table(rows.collect())?;
    Ok(true)
}

/// Show hot regions, or the load of each store with --stores.
#[derive(Debug, clap::Args)]
pub struct HotArgs {
    /// Maximum number of regions.
    #[arg(long, default_value_t = 20, global = true)]
    limit: u32,
    /// List stores.
    #[arg(long, global = true)]
    stores: bool,
    #[command(subcommand)]
    action: Option<ListAction>,
}

/// Runs `hot`.
pub async fn hot(client: &RawClient, out: &mut Output<impl Write>, args: &HotArgs) -> anyhow::Result<bool> {
    let (cluster_id, limit) = (client.pd().cluster_id(), args.limit);
    let answer = asked(client, |mut link| async move {
        link.get_hot(HotRequest { cluster_id, limit }).await
    })
    .await?;
    if answer.regions.is_empty() {
        eprintln!("no hot regions");
    }
    let stores = answer.stores.into_iter().map(|store| {
        vec![
            ("store", store.store_id.into()),
            ("hot_regions", store.regions.into()),
            ("read_load", store.read_load.into()),
            ("write_load", store.write_load.into()),
            ("peer_load", store.peer_load.into()),
        ]
    });
    let regions = answer.regions.into_iter().map(|region| {
        vec![
            ("region", region.region_id.into()),
            ("leader", region.leader_store.into()),
            ("written_bytes_per_second", region.written_bytes.into()),
            ("written_keys_per_second", region.written_keys.into()),
            ("read_bytes_per_second", region.read_bytes.into()),
            ("read_keys_per_second", region.read_keys.into()),
        ]
    });
    out.table(if args.stores { stores.collect() } else { regions.collect() })?;
    Ok(true)
}
