//! `store`, `region`, `debug tso`: shows PD's view of the cluster.

use std::io::Write;
use std::time::Duration;

use base::{RegionId, StoreId, Timings, WallTime, codec};
use bytes::Bytes;
use client::{Error, PdError, RawClient};
use dashboard::Summary;
use pd::upgrade::VERSION_LABEL;
use proto::{metapb, pdpb};
pub use recovery::transfer::api_version;
use serde_json::{Value, json};

use super::compare;
use super::kind::KindFlags;
use super::listing::ListAction;
use super::output::{Field, Output, cell, precise_time, size};
use super::text::Form;

const LOOKUPS_AT_ONCE: usize = 32;
/// The number of regions per request to PD.
pub const PAGE: usize = 1000;
/// For the health summary, which commands can do without.
const SUMMARY_TIMEOUT: Duration = Duration::from_secs(1);

/// List, show or split regions, or compare their replicas.
///
/// Encoded boundaries are decoded and marked, as in `apple (txn)`. With --hex or --json, they are printed as PD stores them.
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
    #[command(flatten)]
    kind: KindFlags,
    /// Compare replicas online; exit code 1 if any differs, is corrupt or does not respond.
    #[arg(long, conflicts_with = "split_at")]
    pub compare: bool,
    /// Maximum number of regions [default: 1000 to list, all to compare]
    #[arg(long, global = true)]
    limit: Option<usize>,
    #[command(subcommand)]
    action: Option<ListAction>,
}

impl RegionArgs {
    /// Rejects `list` with arguments that do not list. Clap could only reject it with all arguments, including global ones.
    pub fn check(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.action.is_none() || (self.id.is_none() && self.key.is_none() && self.split_at.is_empty()),
            "`region list` takes no id, --key or --split-at: omit `list`"
        );
        Ok(())
    }
}

/// How region boundaries are printed.
#[derive(Clone, Copy)]
enum BoundaryStyle {
    Stored(Form),
    Decoded { has_keyspaces: bool, form: Form },
}

impl BoundaryStyle {
    fn value(self, key: &[u8]) -> Value {
        let (has_keyspaces, form) = match self {
            _ if key.is_empty() => return Value::Null,
            BoundaryStyle::Stored(form) => return form.value(key),
            BoundaryStyle::Decoded { has_keyspaces, form } => (has_keyspaces, form),
        };
        let Some((decoded, _)) = codec::decode_bytes(key).ok().filter(|(_, length)| *length == key.len()) else {
            return form.key(key);
        };
        let (key, note) = match &decoded[..] {
            [mode @ (b'r' | b'x'), high, middle, low, key @ ..] if has_keyspaces => {
                let mode = if *mode == b'r' { "raw" } else { "txn" };
                (
                    key,
                    format!("{mode}, keyspace {}", u32::from_be_bytes([0, *high, *middle, *low])),
                )
            }
            key => (key, if has_keyspaces { "no keyspace" } else { "txn" }.to_owned()),
        };
        let space = if key.is_empty() { "" } else { " " };
        format!("{}{space}({note})", cell(&form.key(key))).into()
    }
}

pub async fn stores(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let stores = client.pd().stores(false).await?;
    let (mut rows, summary) = (Vec::with_capacity(stores.len()), summary(client).await);
    for store in &stores {
        let mut row = store_fields(store, summary.as_ref());
        let stats = match store.state() {
            metapb::StoreState::Tombstone => pdpb::StoreStats::default(),
            _ => client.pd().store(StoreId(store.id)).await?.1,
        };
        row.extend(if out.is_json() {
            usage_fields(&stats)
        } else {
            usage_columns(&stats)
        });
        rows.push(row);
    }
    out.table(rows)?;
    Ok(true)
}

pub async fn store(client: &RawClient, out: &mut Output<impl Write>, id: u64) -> anyhow::Result<bool> {
    let Some((store, stats)) = found(client.pd().store(StoreId(id)).await)? else {
        return Ok(false);
    };
    let mut fields = store_fields(&store, summary(client).await.as_ref());
    fields.push(("status_address", text_or_null(&store.status_address)));
    fields.extend(usage_fields(&stats));
    out.card(fields)?;
    Ok(true)
}

/// Runs `region`.
pub async fn regions(
    global: &crate::Args,
    client: &RawClient,
    out: &mut Output<impl Write>,
    args: &RegionArgs,
) -> anyhow::Result<bool> {
    args.check()?;
    let style = match out.form {
        form if form != Form::Hex && !out.is_json() => BoundaryStyle::Decoded {
            form,
            has_keyspaces: api_version(client.pd()).await?.is_some_and(|api| api == "v2"),
        },
        form => BoundaryStyle::Stored(form),
    };
    if !args.split_at.is_empty() {
        let keys = args.kind.connect(global).await?;
        let boundaries = args.split_at.iter().map(|key| Ok(keys.boundary(out.form.parse_key(key)?)));
        let boundaries = boundaries.collect::<anyhow::Result<Vec<_>>>()?;
        return split(client, out, boundaries, style).await;
    }
    let one = match (args.id, &args.key) {
        (Some(id), _) => found(client.pd().region_by_id(RegionId(id)).await)?,
        (None, Some(key)) => Some(
            client
                .pd()
                .region(args.kind.connect(global).await?.boundary(out.form.parse_key(key)?))
                .await?,
        ),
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
            out.table(regions.iter().map(|region| region_fields(region, style)).collect())?;
            return Ok(true);
        }
    };
    let Some(region) = one else { return Ok(false) };
    if args.compare {
        return compare::run(client, out, vec![region]).await;
    }
    out.card(region_fields(&region, style))?;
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
async fn split(
    client: &RawClient,
    out: &mut Output<impl Write>,
    boundaries: Vec<Bytes>,
    style: BoundaryStyle,
) -> anyhow::Result<bool> {
    let (hundredths, ids) = client.pd().split_regions(boundaries).await?;
    let mut regions = Vec::with_capacity(ids.len());
    for ids in ids.chunks(LOOKUPS_AT_ONCE) {
        for outcome in futures::future::join_all(ids.iter().map(|id| client.pd().region_by_id(*id))).await {
            regions.extend(found(outcome)?);
        }
    }
    out.table(regions.iter().map(|region| region_fields(region, style)).collect())?;
    if hundredths < 100 {
        eprintln!("only {hundredths}% of the splits have finished; run the command again");
    }
    Ok(hundredths == 100)
}

pub async fn tso(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let ts = client.pd().timestamp().await?;
    let time = client.pd().clock_map().await?.time_of(ts);
    out.card(vec![
        ("ts", ts.0.into()),
        ("physical_ms", ts.physical_ms().into()),
        ("logical", ts.logical().into()),
        ("time", precise_time(time).into()),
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

/// Returns the health summary, if a PD member has one. The leader is asked first, because it is known to be up.
pub(super) async fn summary(client: &RawClient) -> Option<Summary> {
    let group = client.pd().members().await.ok()?;
    let urls = group
        .leader
        .iter()
        .chain(&group.members)
        .filter_map(|member| member.client_urls.first());
    let addresses: Vec<String> = urls.map(|url| net::addr::strip_scheme(url).to_owned()).collect();
    let collectors = dashboard::Client::new(client.pd().dialer().clone());
    Some(collectors.summary(&addresses, SUMMARY_TIMEOUT).await.ok()?.1)
}

/// Returns true if PD has had no heartbeat from the store for so long that it counts as down.
pub fn is_overdue(store: &metapb::Store) -> bool {
    let last_heartbeat = WallTime(store.last_heartbeat.max(0) as u64 / 1_000_000);
    // The store's own timings are unknown here, and the defaults are the longest.
    u128::from(WallTime::now().0.saturating_sub(last_heartbeat.0)) >= Timings::DEFAULT.store_down.as_millis()
}

fn store_fields(store: &metapb::Store, summary: Option<&Summary>) -> Vec<Field> {
    let is_down = is_overdue(store) || summary.is_some_and(|summary| summary.health.is_down(&store.address));
    let state = match store.state() {
        metapb::StoreState::Tombstone => "removed",
        _ if is_down => "down",
        metapb::StoreState::Offline => "draining",
        metapb::StoreState::Up => "up",
    };
    let (versions, labels): (Vec<_>, Vec<_>) = store.labels.iter().partition(|label| label.key == VERSION_LABEL);
    let labels: Vec<String> = labels.iter().map(|label| format!("{}={}", label.key, label.value)).collect();
    let version = versions.last().map(|label| &label.value);
    vec![
        ("id", store.id.into()),
        ("state", state.into()),
        ("address", store.address.as_str().into()),
        ("version", json!(version)),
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

fn region_fields(region: &pdpb::Region, style: BoundaryStyle) -> Vec<Field> {
    let meta = region.region.clone().unwrap_or_default();
    let epoch = meta.region_epoch.unwrap_or_default();
    let leader = region.leader.map(|leader| leader.store_id).filter(|id| *id != 0);
    let stores = |peers: Vec<&metapb::Peer>| json!(peers.iter().map(|peer| peer.store_id).collect::<Vec<_>>());
    let voter = |peer: &&metapb::Peer| peer.role() != metapb::PeerRole::Learner;
    let (voters, learners): (Vec<_>, Vec<_>) = meta.peers.iter().partition(voter);
    vec![
        ("id", meta.id.into()),
        ("start", style.value(&meta.start_key)),
        ("end", style.value(&meta.end_key)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_are_decoded_only_for_people() {
        let form = Form::Escaped;
        let decoded = |has_keyspaces, key: &[u8]| BoundaryStyle::Decoded { has_keyspaces, form }.value(key);
        assert_eq!(decoded(false, b"apple"), "apple");
        assert_eq!(decoded(false, &codec::encode_bytes(b"xylophone\n")), r"xylophone\n (txn)");
        assert_eq!(decoded(true, &codec::encode_bytes(b"r\0\x01\x02k")), "k (raw, keyspace 258)");
        assert_eq!(decoded(true, &codec::encode_bytes(b"x\0\0\x07")), "(txn, keyspace 7)");
        assert_eq!(decoded(true, b""), Value::Null);
        let stored = BoundaryStyle::Stored(Form::Hex).value(&codec::encode_bytes(b"a"));
        assert_eq!(stored, "6100000000000000f8");
    }

    #[test]
    fn a_store_shows_its_state_and_the_version_of_ferrite() {
        let mut store = metapb::Store {
            version: "8.5.0".into(),
            ..metapb::Store::default()
        };
        let shown = |store: &metapb::Store| {
            let fields = store_fields(store, None).into_iter();
            Value::from_iter(
                fields
                    .filter(|(name, _)| !["id", "address"].contains(name))
                    .map(|(_, value)| value),
            )
        };
        assert_eq!(shown(&store), json!(["down", null, []]));
        store.set_state(metapb::StoreState::Offline);
        store.last_heartbeat = i64::MAX;
        store.labels.push(metapb::StoreLabel {
            key: VERSION_LABEL.into(),
            value: "0.7.0".into(),
        });
        assert_eq!(shown(&store), json!(["draining", "0.7.0", []]));
    }
}
