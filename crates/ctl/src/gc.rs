//! `gc`: the safe points, and what holds them back.

mod advance;

use std::io::Write;

use anyhow::{Result, bail, ensure};
use base::{ClockMap, Ts};
use client::RawClient;
use pd::gc::TTL_FOREVER;
use proto::NULL_KEYSPACE;
use proto::etcdserverpb::RangeRequest;
use proto::etcdserverpb::kv_client::KvClient;
use proto::pdpb::pd_client::PdClient;
use proto::pdpb::{
    DeleteGcBarrierRequest, DeleteGlobalGcBarrierRequest, GetAllKeyspacesGcStatesRequest, KeyspaceScope, ResponseHeader,
};
use recovery::Connections;

use super::Args;
use super::output::{Field, Output, clock_time};

/// Each TiDB server reports its oldest transaction below this etcd prefix. In a keyspace, `TIDB_KEYSPACES` and the id precede it.
const TIDB_READERS: &str = "/tidb/server/minstartts/";
const TIDB_KEYSPACES: &str = "/keyspaces/tidb/";

const EXAMPLES: &str = "\
Examples:
  ferrite ctl gc
  ferrite ctl gc advance --keep 10m
  ferrite ctl gc remove backup-1708feedff079cde --yes";

/// Show the GC safe points and what holds them back, advance them, or remove a barrier.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLES)]
pub struct GcArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

impl GcArgs {
    pub fn is_removal(&self) -> bool {
        matches!(self.action, Some(Action::Remove { .. }))
    }
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List safe points, barriers and TiDB's oldest transactions (the default).
    List,
    Advance(advance::AdvanceArgs),
    /// Remove a barrier or service safe point in all keyspaces; exit code 1 if there is none of this name.
    Remove {
        name: String,
        /// Confirm that GC may remove the versions that it protects.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    GcSafePoint,
    TxnSafePoint,
    /// A barrier or a service safe point.
    Barrier,
    /// Holds for all keyspaces.
    GlobalBarrier,
    TidbTransaction,
}

struct Point {
    kind: Kind,
    name: Option<String>,
    keyspace: Option<u32>,
    ts: Ts,
    /// `None` if it does not expire.
    ttl_seconds: Option<u64>,
}

pub async fn run(global: &Args, client: &RawClient, out: &mut Output<impl Write>, args: &GcArgs) -> Result<bool> {
    if let Some(Action::Advance(advance)) = &args.action {
        return advance::run(global, client, out, advance).await;
    }
    let connections = Connections::new(client.pd());
    let mut points = safe_points(&connections).await?;
    let clock = client.pd().clock_map().await?;
    let Some(Action::Remove { name, yes }) = &args.action else {
        points.extend(tidb_transactions(&connections).await?);
        points.sort_by_key(|point| (point.name.is_some(), point.ts));
        out.table(points.iter().map(|point| fields(out, &clock, point)).collect())?;
        return Ok(true);
    };
    points.retain(|point| point.name.as_ref() == Some(name));
    let Some(oldest) = points.iter().map(|point| point.ts).min() else {
        eprintln!("there is no barrier {name:?}; see `ferrite ctl gc`");
        return Ok(false);
    };
    ensure!(
        *yes,
        "{name} protects the versions since {}, which a backup, an export or a client may still need: pass --yes to remove it",
        clock_time(clock.time_of(oldest))
    );
    for point in &points {
        release(&connections, point, name).await?;
    }
    Ok(true)
}

async fn safe_points(connections: &Connections) -> Result<Vec<Point>> {
    let request = GetAllKeyspacesGcStatesRequest {
        header: connections.header(),
        ferrite_only_distinct: false,
    };
    let get = async |channel| PdClient::new(channel).get_all_keyspaces_gc_states(request.clone()).await;
    let response = connections.call_pd(get).await?;
    check(response.header)?;
    let point = |kind, name, keyspace, ts, ttl_seconds: i64| Point {
        kind,
        name,
        keyspace,
        ts: Ts(ts),
        ttl_seconds: (ttl_seconds != TTL_FOREVER).then_some(ttl_seconds.unsigned_abs()),
    };
    let mut points = Vec::new();
    for state in response.gc_states {
        let keyspace = state
            .keyspace_scope
            .map(|scope| scope.keyspace_id)
            .filter(|id| *id != NULL_KEYSPACE);
        points.push(point(Kind::GcSafePoint, None, keyspace, state.gc_safe_point, TTL_FOREVER));
        points.push(point(Kind::TxnSafePoint, None, keyspace, state.txn_safe_point, TTL_FOREVER));
        for info in state.gc_barriers {
            points.push(point(
                Kind::Barrier,
                Some(info.barrier_id),
                keyspace,
                info.barrier_ts,
                info.ttl_seconds,
            ));
        }
    }
    for info in response.global_gc_barriers {
        points.push(point(
            Kind::GlobalBarrier,
            Some(info.barrier_id),
            None,
            info.barrier_ts,
            info.ttl_seconds,
        ));
    }
    Ok(points)
}

async fn tidb_transactions(connections: &Connections) -> Result<Vec<Point>> {
    let mut points = Vec::new();
    for prefix in [TIDB_READERS, TIDB_KEYSPACES] {
        let request = RangeRequest {
            key: prefix.into(),
            range_end: base::codec::prefix_end(prefix.as_bytes()).unwrap_or_default().into(),
            ..RangeRequest::default()
        };
        let client = |channel| KvClient::new(channel).max_decoding_message_size(usize::MAX);
        let found = connections.call_pd(async |channel| client(channel).range(request.clone()).await);
        points.extend(found.await?.kvs.iter().filter_map(|pair| {
            let (scope, server) = str::from_utf8(&pair.key).ok()?.split_once(TIDB_READERS)?;
            Some(Point {
                kind: Kind::TidbTransaction,
                name: Some(server.to_owned()),
                keyspace: scope.strip_prefix(TIDB_KEYSPACES).and_then(|id| id.parse().ok()),
                ts: Ts(str::from_utf8(&pair.value).ok()?.parse().ok().filter(|ts| *ts > 0)?),
                ttl_seconds: None,
            })
        }));
    }
    Ok(points)
}

async fn release(connections: &Connections, point: &Point, name: &str) -> Result<()> {
    if point.kind == Kind::GlobalBarrier {
        let request = DeleteGlobalGcBarrierRequest {
            header: connections.header(),
            barrier_id: name.to_owned(),
        };
        let delete = async |channel| PdClient::new(channel).delete_global_gc_barrier(request.clone()).await;
        return check(connections.call_pd(delete).await?.header);
    }
    let request = DeleteGcBarrierRequest {
        header: connections.header(),
        keyspace_scope: point.keyspace.map(|keyspace_id| KeyspaceScope { keyspace_id }),
        barrier_id: name.to_owned(),
    };
    let delete = async |channel| PdClient::new(channel).delete_gc_barrier(request.clone()).await;
    check(connections.call_pd(delete).await?.header)
}

fn check(header: Option<ResponseHeader>) -> Result<()> {
    match header.and_then(|header| header.error) {
        Some(error) => bail!("PD: {}", error.message),
        None => Ok(()),
    }
}

fn fields(out: &Output<impl Write>, clock: &ClockMap, point: &Point) -> Vec<Field> {
    let kind = match point.kind {
        Kind::GcSafePoint => "gc_safe_point",
        Kind::TxnSafePoint => "txn_safe_point",
        Kind::Barrier => "barrier",
        Kind::GlobalBarrier => "global_barrier",
        Kind::TidbTransaction => "tidb_transaction",
    };
    let expiry = if out.is_json() {
        ("ttl_seconds", point.ttl_seconds.into())
    } else {
        ("expires_in", point.ttl_seconds.map(rounded).into())
    };
    vec![
        ("kind", kind.into()),
        (
            "name",
            point.name.as_ref().map(|name| name.replace(char::is_control, " ")).into(),
        ),
        ("keyspace", point.keyspace.into()),
        ("ts", point.ts.0.into()),
        ("time", (point.ts > Ts(0)).then(|| clock_time(clock.time_of(point.ts))).into()),
        expiry,
    ]
}

/// Rounds to the largest unit that fits twice.
fn rounded(seconds: u64) -> String {
    let units = [("d", 86_400), ("h", 3600), ("m", 60)];
    let (name, unit) = units.into_iter().find(|(_, unit)| seconds >= 2 * unit).unwrap_or(("s", 1));
    format!("{}{name}", seconds.div_ceil(unit))
}
