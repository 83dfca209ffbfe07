//! `gc advance`: gives up old versions before `pd.gc-life-time` has passed.
//!
//! PD enforces barriers and TiDB's transactions when it advances a safe point. Only the stores know of other transactions and of
//! feeds, so this command asks them first. A reader that it cannot see fails with an error, and never gets a wrong result.

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{MonoTime, TimeSpan, Ts, WallTime};
use client::{Api, ClientOptions, GcPolicy, KeyRange, Keyspace, RawClient, TxnClient};
use pd::gc::Scope;
use proto::ferrite_feed::ListRequest;
use proto::kvrpcpb::LockInfo;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{AdvanceTxnSafePointRequest, KeyspaceScope};
use recovery::Connections;

use super::{Kind, Point, check, safe_points, tidb_transactions};
use crate::Args;
use crate::output::{Field, Output, clock_time};

/// How long PD may take to resolve the locks below the new safe points.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_PAUSE: Duration = Duration::from_millis(200);

/// Give up old versions now, to free the space of deleted and overwritten keys; exit code 1 if something holds GC back.
///
/// It first shows the history that snapshots, flashbacks and new watches lose. It keeps what backups, standbys, running watches,
/// TiDB and transactions with locks still need. It affects all keyspaces, unless --keyspace names one.
#[derive(Debug, clap::Args)]
pub struct AdvanceArgs {
    /// Keep this much recent history. An older transaction fails if it has locked no key yet.
    #[arg(long, value_name = "SPAN", default_value = "1m", value_parser = str::parse::<TimeSpan>)]
    keep: TimeSpan,
    /// Confirm that the history may be removed.
    #[arg(long)]
    yes: bool,
}

/// A reader that needs the versions from `ts` on.
struct Hold {
    ts: Ts,
    what: String,
    /// `None` if it holds all scopes.
    scope: Option<Scope>,
}

/// How the txn safe point of one scope moves.
#[derive(Debug, PartialEq)]
struct Step {
    scope: Scope,
    from: Ts,
    to: Ts,
    held_by: Option<String>,
}

/// Finds the oldest running transaction of each keyspace, and resolves no lock.
struct RunningTransactions {
    now: Ts,
    has_keyspaces: bool,
    ranges: Vec<KeyRange>,
    oldest: Mutex<BTreeMap<Scope, Ts>>,
}

pub async fn run(global: &Args, client: &RawClient, out: &mut Output<impl Write>, args: &AdvanceArgs) -> Result<bool> {
    let (cluster, connections) = (crate::connect_for_job(global).await?, Connections::new(client.pd()));
    let keyspace = crate::keyspace_id(global, &cluster).await?;
    let (now, clock) = (client.pd().timestamp().await?, client.pd().clock_map().await?);
    let kept_from = WallTime(clock.time_of(now).0.saturating_sub(args.keep.0.as_millis() as u64));
    let target = clock.ts_at(kept_from).min(now);

    let mut points = safe_points(&connections).await?;
    points.extend(tidb_transactions(&connections).await?);
    let mut holds = Vec::from_iter(points.iter().filter_map(Hold::of));
    let running = transactions(global, cluster.api().name(), now, target).await;
    holds.extend(running.context("nothing was changed: look for running transactions")?);
    holds.extend(feeds(client).await?);
    let mut steps = plan(&points, &holds, keyspace, target);

    let time = |ts: Ts| ts.is_some().then(|| clock_time(clock.time_of(ts)));
    let row = |step: &Step| -> Vec<Field> {
        vec![
            ("keyspace", step.scope.into()),
            ("history_from", time(step.from).into()),
            ("new_history_from", time(step.to).into()),
            ("ts", step.to.0.into()),
            ("held_by", step.held_by.as_deref().map(printable).into()),
        ]
    };
    out.table(steps.iter().map(row).collect())?;
    out.flush()?;
    ensure!(
        args.yes || steps.iter().all(|step| step.to == step.from),
        "nothing was changed: snapshots and flashbacks would lose the history between these times; pass --yes to remove it"
    );
    for step in steps.iter_mut().filter(|step| step.to > step.from) {
        advance(&connections, step).await?;
    }
    wait_for_lock_resolution(&connections, &steps).await?;
    Ok(steps.iter().all(|step| step.held_by.is_none()))
}

/// Returns a step for `keyspace`, or else for every scope.
fn plan(points: &[Point], holds: &[Hold], keyspace: Option<u32>, target: Ts) -> Vec<Step> {
    let safe_points = points.iter().filter(|point| point.kind == Kind::TxnSafePoint);
    let current = BTreeMap::from_iter(safe_points.map(|point| (point.keyspace, point.ts)));
    let step = |scope: Scope| {
        // The shared scope governs the keyspaces without their own state. The others follow it, and PD holds them back only for
        // the readers that it knows.
        let applies = |hold: &&Hold| match hold.scope {
            Some(None) => scope.is_none() || !current.contains_key(&scope),
            Some(own) => scope.is_none() || scope == own,
            None => true,
        };
        let oldest = holds.iter().filter(applies).min_by_key(|hold| hold.ts);
        let from = current.get(&scope).or(current.get(&None)).copied().unwrap_or_default();
        let hold = oldest.filter(|hold| hold.ts.max(from) < target);
        Step {
            scope,
            from,
            to: hold.map_or(target, |hold| hold.ts).max(from),
            held_by: hold.map(|hold| hold.what.clone()),
        }
    };
    match keyspace {
        Some(_) => vec![step(keyspace)],
        None => current.keys().copied().map(step).collect(),
    }
}

/// Updates `step` if a barrier has appeared since the plan was made.
async fn advance(connections: &Connections, step: &mut Step) -> Result<()> {
    let request = AdvanceTxnSafePointRequest {
        header: connections.header(),
        keyspace_scope: step.scope.map(|keyspace_id| KeyspaceScope { keyspace_id }),
        target: step.to.0,
        ferrite_once: true,
    };
    let call = async |channel| PdClient::new(channel).advance_txn_safe_point(request.clone()).await;
    let response = connections.call_pd(call).await?;
    if let Err(error) = check(response.header) {
        // Another command, or automatic GC, may have gone further.
        let has_passed = has_reached(&safe_points(connections).await?, Kind::TxnSafePoint, step);
        return if has_passed { Ok(()) } else { Err(error) };
    }
    if Ts(response.new_txn_safe_point) < step.to {
        step.to = Ts(response.new_txn_safe_point);
        step.held_by = Some(printable(&response.blocker_description)).filter(|blocker| !blocker.is_empty());
        let cause = step.held_by.as_deref().unwrap_or("it keeps more history");
        eprintln!("PD advanced the safe point only to {}: {cause}", step.to);
    }
    Ok(())
}

async fn wait_for_lock_resolution(connections: &Connections, steps: &[Step]) -> Result<()> {
    let deadline = MonoTime::now() + RESOLVE_TIMEOUT;
    loop {
        let points = safe_points(connections).await?;
        if steps.iter().all(|step| has_reached(&points, Kind::GcSafePoint, step)) {
            return Ok(());
        }
        ensure!(
            MonoTime::now() < deadline,
            "the history is given up, but PD has yet to resolve the older locks, for which every region must be available; \
             see `ferrite ctl status`, and repeat this command"
        );
        tokio::time::sleep(POLL_PAUSE).await;
    }
}

fn has_reached(points: &[Point], kind: Kind, step: &Step) -> bool {
    let of = |scope: Scope| points.iter().find(|point| point.kind == kind && point.keyspace == scope);
    of(step.scope).or(of(None)).is_some_and(|point| point.ts >= step.to)
}

/// Returns the transactions up to `target` that have a lock whose TTL lasts beyond `now`.
async fn transactions(global: &Args, api_version: &str, now: Ts, target: Ts) -> Result<Vec<Hold>> {
    // A scan for locks covers all keyspaces, whichever the client has.
    let api = match api_version {
        "v1" => Api::V1,
        "v2" => Api::V2(Keyspace::Id(0)),
        _ => return Ok(Vec::new()),
    };
    let has_keyspaces = matches!(api, Api::V2(_));
    let options = ClientOptions {
        api,
        ..crate::options(global)
    };
    let client = TxnClient::connect(&crate::endpoints(global), options).await?;
    let (pd, stores) = (client.pd(), client.pd().stores(true).await?);
    let running = RunningTransactions {
        now,
        has_keyspaces,
        ranges: client::ranges_to_scan(pd.dialer(), pd.cluster_id(), &stores, target).await,
        oldest: Mutex::default(),
    };
    client.resolve_locks_for_gc(target, &running).await?;
    let hold = |(scope, start_ts): (Scope, Ts)| Hold {
        // GC rolls back the transactions up to and including the safe point.
        ts: Ts(start_ts.0.saturating_sub(1)),
        what: format!("transaction {start_ts}"),
        scope: Some(scope),
    };
    let oldest = running.oldest.into_inner().unwrap_or_else(PoisonError::into_inner);
    Ok(oldest.into_iter().map(hold).collect())
}

/// The feeds of a store that is down have moved to the others.
async fn feeds(client: &RawClient) -> Result<Vec<Hold>> {
    let mut holds = Vec::new();
    for store in client.pd().stores(true).await? {
        match crate::feed::connect(client, &store.address)?.list(ListRequest {}).await {
            Ok(listed) => {
                let feeds = listed.into_inner().feeds.into_iter();
                holds.extend(feeds.filter(|feed| feed.subscriptions > 0).map(|feed| Hold {
                    ts: Ts(feed.resolved_ts),
                    what: format!("feed {:?} of {}", feed.name, feed.client),
                    scope: None,
                }));
            }
            Err(_) if crate::inspect::is_overdue(&store) => {}
            Err(status) => bail!(
                "nothing was changed: store {} did not list its feeds: {}; repeat the command once it responds or counts as down",
                store.id,
                status.message()
            ),
        }
    }
    Ok(holds)
}

fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

impl Hold {
    fn of(point: &Point) -> Option<Hold> {
        let kind = if point.kind == Kind::TidbTransaction {
            "a transaction of TiDB"
        } else {
            "barrier"
        };
        Some(Hold {
            ts: point.ts,
            what: format!("{kind} {}", point.name.as_ref()?),
            scope: (point.kind != Kind::GlobalBarrier).then_some(point.keyspace),
        })
    }
}

impl GcPolicy for RunningTransactions {
    fn safe_point(&self, _key: &[u8]) -> Ts {
        Ts::default()
    }

    fn may_skip(&self, _start_ts: Ts, _error: &client::Error) -> bool {
        true
    }

    fn ranges(&self) -> Vec<KeyRange> {
        self.ranges.clone()
    }

    /// Heartbeats extend the TTL of a transaction's primary lock.
    fn on_lock(&self, lock: &LockInfo) {
        let start_ts = Ts(lock.lock_version);
        if start_ts.physical_ms().saturating_add(lock.lock_ttl) >= self.now.physical_ms() {
            let prefix = lock.key.first_chunk().filter(|_| self.has_keyspaces);
            let keyspace = prefix.map(|&[_mode, a, b, c]| u32::from_be_bytes([0, a, b, c]));
            let mut oldest = self.oldest.lock().unwrap_or_else(PoisonError::into_inner);
            let known = oldest.entry(keyspace).or_insert(start_ts);
            *known = start_ts.min(*known);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keyspaces 1 and 2 have their own safe points, and keyspace 3 has none.
    #[test]
    fn a_reader_holds_the_scopes_that_could_remove_its_versions() {
        let point = |(keyspace, ts)| Point {
            kind: Kind::TxnSafePoint,
            name: None,
            keyspace,
            ts: Ts(ts),
            ttl_seconds: None,
        };
        let points = [(None, 10), (Some(1), 10), (Some(2), 60)].map(point);
        let reached = |scope, keyspace| {
            let (ts, what) = (Ts(50), String::new());
            let steps = plan(&points, &[Hold { ts, what, scope }], keyspace, Ts(90));
            assert!(steps.iter().all(|step| step.held_by.is_some() == (step.to < Ts(90))));
            Vec::from_iter(steps.iter().map(|step| step.to.0))
        };
        assert_eq!(reached(None, None), [50, 50, 60]);
        assert_eq!(reached(Some(Some(1)), None), [50, 50, 90]);
        assert_eq!(reached(Some(None), None), [50, 90, 90]);
        assert_eq!(reached(Some(None), Some(3)), [50]);
        assert_eq!(reached(Some(Some(1)), Some(3)), [90]);
    }
}
