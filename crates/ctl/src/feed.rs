//! `feed`: lists the change feeds that stores serve, and opts raw ranges in to them.

use std::collections::BTreeMap;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use base::{MonoTime, StoreId, Ts, codec};
use bytes::Bytes;
use client::{KeyRange, RawClient, ReadAhead};
use engine::kv::{Range, region_range};
use proto::ferrite_feed::feeds_client::FeedsClient;
use proto::ferrite_feed::{GetRawFeedRequest, ListRequest, RawFeedResponse, SetRawFeedRequest};
use proto::ferrite_raft::JournaledRange;
use proto::kvrpcpb;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::output::{self, Output};
use super::range::RequiredRangeArgs;

/// A region is retried for this long, which outlasts an election.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

type Store = FeedsClient<Channel>;

/// List change feeds, and choose the raw ranges that can be watched.
///
/// Transactional keys can always be watched.
#[derive(Debug, clap::Args)]
pub struct FeedArgs {
    #[command(subcommand)]
    action: Option<FeedAction>,
}

#[derive(Debug, clap::Subcommand)]
enum FeedAction {
    /// List the feeds of all stores, with their lag (the default).
    List,
    /// Let a range of raw keys be watched. Each write to it then takes a timestamp from PD, and is also kept in a journal.
    Enable(RequiredRangeArgs),
    /// Stop journaling a range of raw keys. Its watches fail. A continuous backup enables it again, and has a gap for it.
    Disable {
        #[command(flatten)]
        range: RequiredRangeArgs,
        /// Confirm that consumers of the range cannot resume.
        #[arg(long)]
        yes: bool,
    },
    /// List the raw ranges that can be watched, and since when.
    Ranges,
}

pub async fn run(client: &RawClient, out: &mut Output<impl Write>, args: &FeedArgs) -> anyhow::Result<bool> {
    match args.action.as_ref().unwrap_or(&FeedAction::List) {
        FeedAction::List => list(client, out).await?,
        FeedAction::Ranges => ranges(client, out).await?,
        FeedAction::Enable(range) => set_raw_feed(client, range.range(out.form)?, true).await?,
        FeedAction::Disable { range, yes } => {
            let range = range.range(out.form)?;
            ensure!(
                *yes,
                "this ends the watches of the range, and leaves a gap in its continuous backups: pass --yes to confirm"
            );
            set_raw_feed(client, range, false).await?;
        }
    }
    Ok(true)
}

/// Opts a range of the client's raw keys in to feeds, or out. It can be repeated after a failure.
async fn set_raw_feed(client: &RawClient, range: KeyRange, enable: bool) -> anyhow::Result<()> {
    let range = region_keys(client, range);
    ensure!(!range.is_empty(), "the end key must be greater than the start key");
    let call = async |mut store: Store, context| {
        let Range { start, end } = range.clone();
        let request = SetRawFeedRequest {
            context,
            start,
            end,
            enable,
        };
        store.set_raw_feed(request).await
    };
    walk(client, &range, call).await.map(drop)
}

async fn ranges(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    let all = region_keys(client, KeyRange::default());
    let call = async |mut store: Store, context| store.get_raw_feed(GetRawFeedRequest { context }).await;
    let mut joined = walk(client, &all, call).await?;
    joined.dedup_by(|next, kept| {
        let continues = kept.end == next.start;
        if continues {
            (kept.end, kept.since_ts) = (next.end.clone(), kept.since_ts.max(next.since_ts));
        }
        continues
    });
    // In a keyspace, region keys are encoded and start with its prefix.
    let prefix = codec::first_key_from(&all.start);
    let user_key = |key: &[u8]| match &prefix[..] {
        [] => key.to_vec(),
        prefix => codec::first_key_from(key).strip_prefix(prefix).unwrap_or_default().to_vec(),
    };
    let clock = client.pd().clock_map().await?;
    let row = |range: JournaledRange| {
        vec![
            ("start", out.form.key(&user_key(&range.start))),
            ("end", out.form.key(&user_key(&range.end))),
            ("since", output::clock_time(clock.time_of(Ts(range.since_ts))).into()),
            ("since_ts", range.since_ts.into()),
        ]
    };
    let rows = joined.into_iter().map(row).collect();
    Ok(out.table(rows)?)
}

async fn list(client: &RawClient, out: &mut Output<impl Write>) -> anyhow::Result<()> {
    // TiKV's stores do not list their feeds.
    if client.pd().is_tikv() {
        return Ok(out.table(Vec::new())?);
    }
    let (stores, mut rows, mut failed) = (client.pd().stores(true).await?, Vec::new(), 0);
    let clock = client.pd().clock_map().await?;
    for store in &stores {
        // The store's own `lag_ms` is too low while timestamps are ahead of the clock.
        let now = clock.time_of(client.pd().timestamp().await?);
        let feeds = match connect(client, &store.address)?.list(ListRequest {}).await {
            Ok(response) => response.into_inner().feeds,
            Err(status) => {
                eprintln!("store {} at {}: {}", store.id, store.address, status.message());
                failed += 1;
                continue;
            }
        };
        rows.extend(feeds.into_iter().map(|feed| {
            vec![
                ("store", store.id.into()),
                ("name", out.form.value(feed.name.as_bytes())),
                ("client", feed.client.into()),
                ("keys", if feed.raw { "raw" } else { "txn" }.into()),
                ("subscriptions", feed.subscriptions.into()),
                ("scanning", feed.scanning.into()),
                ("lag_ms", now.0.saturating_sub(clock.time_of(Ts(feed.resolved_ts)).0).into()),
                ("queued_bytes", feed.queued_bytes.into()),
            ]
        }));
    }
    out.table(rows)?;
    out.flush()?;
    ensure!(failed == 0, "{failed} of {} stores did not respond", stores.len());
    Ok(())
}

/// Calls the leader of each region in `range`, with retries. Returns the journaled parts of the range, in order.
async fn walk(
    client: &RawClient,
    range: &Range,
    call: impl AsyncFn(Store, Option<Box<kvrpcpb::Context>>) -> Result<Response<RawFeedResponse>, Status>,
) -> anyhow::Result<Vec<JournaledRange>> {
    let (mut stores, mut journaled, mut rest) = (BTreeMap::new(), Vec::new(), Some(range.clone()));
    let mut give_up = MonoTime::now() + RETRY_TIMEOUT;
    let routes = ReadAhead::new(client.pd());
    while let Some(range) = rest.clone() {
        let found = routes.region(&range.start).await?;
        let (region, leader) = (found.region.unwrap_or_default(), found.leader.unwrap_or_default());
        let obstacle = if leader.store_id == 0 {
            "it has no leader".to_owned()
        } else {
            let store: Store = match stores.remove(&leader.store_id) {
                Some(store) => store,
                None => connect(client, &client.pd().store(StoreId(leader.store_id)).await?.0.address)?,
            };
            let context = kvrpcpb::Context {
                region_id: region.id,
                region_epoch: region.region_epoch,
                peer: Some(leader),
                cluster_id: client.pd().cluster_id(),
                ..kvrpcpb::Context::default()
            };
            match classify(call(store.clone(), Some(Box::new(context))).await)
                .with_context(|| format!("store {}", leader.store_id))?
            {
                Ok(parts) => {
                    journaled.extend(parts.into_iter().filter_map(|part| clip(part, &range)));
                    stores.insert(leader.store_id, store);
                    (rest, give_up) = (range.without(&region_range(&region)).pop(), MonoTime::now() + RETRY_TIMEOUT);
                    continue;
                }
                Err(obstacle) => obstacle,
            }
        };
        if MonoTime::now() >= give_up {
            bail!("region {} is unavailable: {obstacle}; run the command again", region.id);
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        routes.forget();
    }
    Ok(journaled)
}

/// The inner error is a reason to retry.
fn classify(response: Result<Response<RawFeedResponse>, Status>) -> anyhow::Result<Result<Vec<JournaledRange>, String>> {
    match response.map(Response::into_inner) {
        Ok(response) if !response.error.is_empty() => Err(anyhow!(response.error)),
        Ok(response) => Ok(response.region_error.map_or(Ok(response.ranges), |error| Err(error.message))),
        Err(status) => match status.code() {
            Code::Unimplemented => bail!("only Ferrite supports raw feeds"),
            Code::PermissionDenied | Code::Unauthenticated => bail!("{}", status.message()),
            _ => Ok(Err(status.message().to_owned())),
        },
    }
}

fn clip(part: JournaledRange, range: &Range) -> Option<JournaledRange> {
    let Range { start, end } = Range::new(&part.start, &part.end).intersection(range)?;
    Some(JournaledRange { start, end, ..part })
}

/// Converts a range of the client's keys. In a keyspace, an unbounded range ends with the keyspace.
fn region_keys(client: &RawClient, range: KeyRange) -> Range {
    let end = if range.end.is_empty() {
        let prefix = codec::first_key_from(&client.border(Bytes::new()));
        codec::prefix_end(&prefix).map_or_else(Bytes::new, |end| codec::encode_bytes(&end).into())
    } else {
        client.border(range.end)
    };
    let start = client.border(range.start);
    Range { start, end }
}

pub fn connect(client: &RawClient, address: &str) -> anyhow::Result<Store> {
    let dialer = client.pd().dialer();
    let endpoint = dialer.endpoint(address)?.connect_timeout(super::CONNECT_TIMEOUT);
    let channel = dialer.connect_lazy(endpoint.timeout(CALL_TIMEOUT));
    Ok(FeedsClient::new(channel))
}
