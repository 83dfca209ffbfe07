//! `store`, `region`, `tso`: shows PD's view of the cluster.

use std::io::Write;

use base::{RegionId, StoreId, WallTime};
use bytes::Bytes;
use client::{Error, Pd, PdError, RawClient};
use pd::stores::DISCONNECTED_AFTER;
use proto::{metapb, pdpb};
use serde_json::{Value, json};

use super::compare;
use super::output::{Field, Output, size};
use super::text::Form;

/// The number of regions per request to PD.
pub const PAGE: usize = 1000;

/// List, show or split regions, or compare their replicas.
///
/// Boundaries are printed as PD stores them.
#[derive(Debug, clap::Args)]
pub struct RegionArgs {
    /// Show the region of this id.
    id: Option<u64>,
    /// Show the region that holds this key.
    #[arg(long, conflicts_with = "id")]
    key: Option<String>,
    /// Split at this key and wait for the split. Can be repeated.
    #[arg(long, value_name = "KEY", conflicts_with_all = ["id", "key"])]
    split_at: Vec<String>,
    /// Keys are transactional, not raw.
    #[arg(long)]
    pub txn: bool,
    /// Compare replicas online; exit code 1 if any differs or does not respond.
    #[arg(long, conflicts_with = "split_at")]
    compare: bool,
    /// Maximum number of regions [default: 1000 to list, all to compare]
    #[arg(long)]
    limit: Option<usize>,
}

pub async fn stores(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let stores = client.pd().stores(false).await?;
    let mut rows = Vec::with_capacity(stores.len());
    for store in &stores {
        let mut row = store_fields(store);
        // The objects of `--json` keep their released fields.
        if !out.is_json() || out.is_plain_json() {
            let stats = match store.state() {
                metapb::StoreState::Tombstone => pdpb::StoreStats::default(),
                _ => client.pd().store(StoreId(store.id)).await?.1,
            };
            row.extend(if out.is_json() {
                usage_fields(&stats)
            } else {
                usage_columns(&stats)
            });
        }
        rows.push(row);
    }
    out.table(rows)?;
    Ok(true)
}

/// Returns `v1`, `v1ttl` or `v2`, or `None` if the cluster has no Ferrite store.
pub async fn api_version(pd: &Pd) -> anyhow::Result<Option<String>> {
    let mut labels = pd.stores(true).await?.into_iter().flat_map(|store| store.labels);
    Ok(labels.find(|label| label.key == proto::API_LABEL).map(|label| label.value))
}

pub async fn store(client: &RawClient, out: &mut Output<impl Write>, id: u64) -> anyhow::Result<bool> {
    let Some((store, stats)) = found(client.pd().store(StoreId(id)).await)? else {
        return Ok(false);
    };
    let mut fields = store_fields(&store);
    fields.push(("status_address", text_or_null(&store.status_address)));
    fields.extend(usage_fields(&stats));
    out.card(fields)?;
    Ok(true)
}

/// Runs `region`. `border` encodes a key as a region boundary.
pub async fn regions(
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &RegionArgs,
    boundary: impl Fn(Bytes) -> Bytes,
) -> anyhow::Result<bool> {
    if !args.split_at.is_empty() {
        let boundaries = args.split_at.iter().map(|key| Ok(boundary(out.form.parse(key)?)));
        let boundaries = boundaries.collect::<anyhow::Result<Vec<_>>>()?;
        return split(client, out, boundaries).await;
    }
    let one = match (args.id, &args.key) {
        (Some(id), _) => found(client.pd().region_by_id(RegionId(id)).await)?,
        (None, Some(key)) => Some(client.pd().region(boundary(out.form.parse(key)?)).await?),
        (None, None) => {
            let all = if args.compare { usize::MAX } else { PAGE };
            let limit = args.limit.unwrap_or(all);
            let regions = list(client, limit).await?;
            if regions.len() == limit {
                eprintln!("stopped after {limit} regions; raise --limit for more");
            }
            if args.compare {
                return compare::run(client, out, regions).await;
            }
            out.table(regions.iter().map(|region| region_fields(region, out.form)).collect())?;
            return Ok(true);
        }
    };
    let Some(region) = one else { return Ok(false) };
    if args.compare {
        return compare::run(client, out, vec![region]).await;
    }
    out.card(region_fields(&region, out.form))?;
    Ok(true)
}

/// Returns the first regions, up to the limit.
pub(super) async fn list(client: &RawClient, limit: usize) -> anyhow::Result<Vec<pdpb::Region>> {
    let (mut regions, mut from) = (Vec::new(), Bytes::new());
    while regions.len() < limit {
        let wanted = PAGE.min(limit - regions.len());
        let page = client.pd().scan_regions(from, Bytes::new(), wanted).await?;
        let last = page.last().and_then(|last| last.region.as_ref());
        from = last.map_or(Bytes::new(), |last| last.end_key.clone());
        regions.extend(page);
        if from.is_empty() {
            break;
        }
    }
    Ok(regions)
}

/// Splits at the boundaries, and prints the regions that start at them. Returns true if every boundary starts a region.
async fn split(client: &RawClient, out: &mut Output<impl Write>, boundaries: Vec<Bytes>) -> anyhow::Result<bool> {
    let (hundredths, ids) = client.pd().split_regions(boundaries).await?;
    let mut regions = Vec::with_capacity(ids.len());
    for id in ids {
        regions.extend(found(client.pd().region_by_id(id).await)?);
    }
    out.table(regions.iter().map(|region| region_fields(region, out.form)).collect())?;
    if hundredths < 100 {
        eprintln!("only {hundredths}% of the splits have finished; run the command again");
    }
    Ok(hundredths == 100)
}

pub async fn tso(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let ts = client.pd().timestamp().await?;
    out.card(vec![
        ("ts", ts.0.into()),
        ("physical_ms", ts.physical_ms().into()),
        ("logical", ts.logical().into()),
    ])?;
    Ok(true)
}

/// Turns a not-found error into `None`, which is a negative result.
pub(super) fn found<T>(answer: Result<T, Error>) -> anyhow::Result<Option<T>> {
    match answer {
        Ok(found) => Ok(Some(found)),
        Err(Error::Pd {
            kind: PdError::NotFound,
            message,
        }) => {
            eprintln!("{message}");
            Ok(None)
        }
        Err(error) => Err(error.into()),
    }
}

fn store_fields(store: &metapb::Store) -> Vec<Field> {
    let heard = WallTime(store.last_heartbeat.max(0) as u64 / 1_000_000);
    let silence = WallTime::now().0.saturating_sub(heard.0);
    let state = match store.state() {
        metapb::StoreState::Up if u128::from(silence) >= DISCONNECTED_AFTER.as_millis() => "silent",
        metapb::StoreState::Up => "up",
        metapb::StoreState::Offline => "leaving",
        metapb::StoreState::Tombstone => "removed",
    };
    let labels: Vec<String> = store
        .labels
        .iter()
        .map(|label| format!("{}={}", label.key, label.value))
        .collect();
    vec![
        ("id", store.id.into()),
        ("state", state.into()),
        ("address", store.address.as_str().into()),
        ("version", store.version.as_str().into()),
        ("labels", json!(labels)),
    ]
}

fn usage_fields(stats: &pdpb::StoreStats) -> [Field; 4] {
    [
        ("regions", stats.region_count.into()),
        ("capacity_bytes", stats.capacity.into()),
        ("available_bytes", stats.available.into()),
        ("used_bytes", stats.used_size.into()),
    ]
}

/// The columns are empty until PD has received a heartbeat from the store.
fn usage_columns(stats: &pdpb::StoreStats) -> [Field; 4] {
    let columns = [
        ("regions", stats.region_count.to_string()),
        ("used", size(stats.used_size)),
        ("available", size(stats.available)),
        ("capacity", size(stats.capacity)),
    ];
    columns.map(|(name, text)| (name, (stats.capacity > 0).then_some(text).into()))
}

fn region_fields(region: &pdpb::Region, form: Form) -> Vec<Field> {
    let meta = region.region.clone().unwrap_or_default();
    let epoch = meta.region_epoch.unwrap_or_default();
    let leader = region.leader.map(|leader| leader.store_id).filter(|id| *id != 0);
    let boundary = |key: &[u8]| if key.is_empty() { Value::Null } else { form.value(key) };
    let stores = |peers: Vec<&metapb::Peer>| json!(peers.iter().map(|peer| peer.store_id).collect::<Vec<_>>());
    let voter = |peer: &&metapb::Peer| peer.role() != metapb::PeerRole::Learner;
    let (voters, learners): (Vec<_>, Vec<_>) = meta.peers.iter().partition(voter);
    vec![
        ("id", meta.id.into()),
        ("start", boundary(&meta.start_key)),
        ("end", boundary(&meta.end_key)),
        ("leader", json!(leader)),
        ("voters", stores(voters)),
        ("learners", stores(learners)),
        (
            "down",
            stores(region.down_peers.iter().filter_map(|down| down.peer.as_ref()).collect()),
        ),
        ("pending", stores(region.pending_peers.iter().collect())),
        ("version", epoch.version.into()),
        ("conf_ver", epoch.conf_ver.into()),
    ]
}

fn text_or_null(text: &str) -> Value {
    if text.is_empty() { Value::Null } else { text.into() }
}
