//! `mvcc`, `locks`: shows the versions, locks and lock waits of transactions. It calls the stores directly, bypassing the
//! client.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context, bail};
use base::{ClockMap, MonoTime, RegionId, StoreId, Ts, codec};
use bytes::Bytes;
use client::{ReadAhead, TxnClient};
use proto::kvrpcpb::{self, LockInfo, MvccInfo, MvccLock, Op};
use proto::metapb::Region;
use proto::pdpb;
use proto::tikvpb::tikv_client::TikvClient;
use serde_json::{Value, json};
use storage::txn::keys::encode_boundary;
use tonic::Status;
use tonic::transport::Channel;

use super::direct;
use super::listing::ListAction;
use super::output::{Field, Output};
use super::point_in_time::{self, PointInTime};
use super::text::Form;

/// How long a request is retried after region errors.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);

/// List transaction locks and their waiters.
#[derive(Debug, clap::Args)]
pub struct LocksArgs {
    /// Only locks of transactions that began at or before this timestamp, or a time with a zone.
    #[arg(long, value_name = "TIME", value_parser = point_in_time::parse_with_any_ts, global = true)]
    max_ts: Option<PointInTime>,
    /// Maximum number of locks per region; 0 for all.
    #[arg(long, default_value_t = 1000, global = true)]
    limit: u32,
    #[command(subcommand)]
    action: Option<ListAction>,
}

/// Prints a key's lock, then its commit records, then the values that are too long for a record, each newest first.
pub async fn mvcc(client: &TxnClient, out: &mut Output<impl Write>, key: &str) -> anyhow::Result<bool> {
    let boundary = client.border(out.form.parse_key(key)?);
    let ask = async |mut store: TikvClient<Channel>, context| {
        let request = kvrpcpb::MvccGetByKeyRequest {
            context: Some(context),
            key: wire_key(&boundary),
        };
        let mut answer = store.mvcc_get_by_key(request).await?.into_inner();
        Ok::<_, Status>((answer.region_error.take().map(|error| error.message), answer))
    };
    let (_, answer) = ask_leader(client, &ReadAhead::new(client.pd()), &boundary, ask).await?;
    check(answer.error)?;
    let rows = history_rows(&answer.info.unwrap_or_default(), out.form);
    if rows.is_empty() {
        eprintln!("not found");
        return Ok(false);
    }
    out.table(rows)?;
    Ok(true)
}

pub async fn locks(client: &TxnClient, out: &mut Output<impl Write>, args: &LocksArgs) -> anyhow::Result<bool> {
    let prefix = wire_key(&client.border(Bytes::new()));
    // The end of the keyspace. Without a keyspace, the range is unbounded.
    let end = match prefix.first_chunk() {
        Some(keyspace) => Bytes::copy_from_slice(&(u32::from_be_bytes(*keyspace) + 1).to_be_bytes()),
        None => Bytes::new(),
    };
    let max_ts = point_in_time::resolve(args.max_ts, client.pd()).await?;
    let routes = ReadAhead::new(client.pd());
    let (mut found, mut from, mut start) = (Vec::new(), encode_boundary(&prefix), prefix.clone());
    loop {
        let ask = async |mut store: TikvClient<Channel>, context| {
            let request = kvrpcpb::ScanLockRequest {
                context: Some(context),
                max_version: max_ts.map_or(u64::MAX, |ts| ts.0),
                limit: args.limit,
                start_key: start.clone(),
                end_key: end.clone(),
            };
            let mut answer = store.kv_scan_lock(request).await?.into_inner();
            Ok::<_, Status>((answer.region_error.take().map(|error| error.message), answer))
        };
        let (region, answer) = ask_leader(client, &routes, &from, ask).await?;
        check(answer.error.map(|error| format!("{error:?}")).unwrap_or_default())?;
        if args.limit != 0 && answer.locks.len() >= args.limit as usize {
            let id = RegionId(region.id);
            eprintln!("stopped after {} locks of region {id}; --limit 0 prints all", args.limit);
        }
        found.extend(answer.locks);
        if region.end_key.is_empty() || (!end.is_empty() && region.end_key >= encode_boundary(&end)) {
            break;
        }
        // An empty start key means the start of the region.
        (from, start) = (region.end_key, Bytes::new());
    }
    let clock = client.pd().clock_map().await?;
    let rows: Vec<_> = found.iter().map(|lock| lock_row(lock, &clock, &prefix, out.form)).collect();
    if rows.is_empty() {
        eprintln!("no key is locked");
    }
    out.table(rows)?;
    waits(client, out, &prefix).await?;
    Ok(true)
}

/// Calls the leader of the region that contains `border`. Retries for a while if the region has moved or split, because PD
/// learns of that a moment later. `ask` returns the region error, if there is one, and the response.
async fn ask_leader<A>(
    client: &TxnClient,
    routes: &ReadAhead,
    boundary: &Bytes,
    ask: impl AsyncFn(TikvClient<Channel>, Box<kvrpcpb::Context>) -> Result<(Option<String>, A), Status>,
) -> anyhow::Result<(Region, A)> {
    let deadline = MonoTime::now() + RETRY_TIMEOUT;
    loop {
        let region = routes.region(boundary).await?;
        let address = leader_address(routes, &region).await?;
        let response = ask(dial(client, &address)?, context(client, &region).into()).await;
        let (refused, answer) = response.map_err(|status| direct::failure(&address, &status))?;
        match refused {
            None => return Ok((region.region.unwrap_or_default(), answer)),
            Some(reason) if MonoTime::now() >= deadline => bail!("the region is unavailable, try again: {reason}"),
            Some(_) => tokio::time::sleep(PAUSE).await,
        }
        routes.forget();
    }
}

async fn waits(client: &TxnClient, out: &mut Output<impl Write>, prefix: &Bytes) -> anyhow::Result<()> {
    let mut rows: Vec<Vec<Field>> = Vec::new();
    for store in client.pd().stores(true).await? {
        let answer = match waits_of(client, &store.address).await {
            Ok(answer) => answer,
            // Operators often inspect locks while a store is down, so this is not an error.
            Err(error) => {
                eprintln!("the list of lock waiters on store {} is not known: {error:#}", store.id);
                continue;
            }
        };
        let row = |entry: &proto::deadlock::WaitForEntry| {
            vec![
                ("waiter", entry.txn.into()),
                ("holder", entry.wait_for_txn.into()),
                ("key", out.form.key(entry.key.strip_prefix(&prefix[..]).unwrap_or(&entry.key))),
                ("store", store.id.into()),
            ]
        };
        rows.extend(answer.entries.iter().map(row));
    }
    Ok(out.table(rows)?)
}

async fn waits_of(client: &TxnClient, address: &str) -> anyhow::Result<kvrpcpb::GetLockWaitInfoResponse> {
    let mut store = dial(client, address)?;
    let asked = store.get_lock_wait_info(kvrpcpb::GetLockWaitInfoRequest::default());
    let answer = tokio::time::timeout(RETRY_TIMEOUT, asked)
        .await
        .context("the request timed out")?;
    let mut answer = answer.map_err(|status| direct::failure(address, &status))?.into_inner();
    check(std::mem::take(&mut answer.error))?;
    Ok(answer)
}

/// Decodes a transactional region boundary into the key that requests use.
fn wire_key(boundary: &[u8]) -> Bytes {
    let (key, _) = codec::decode_bytes(boundary).expect("the client has encoded it");
    key.into()
}

fn context(client: &TxnClient, region: &pdpb::Region) -> kvrpcpb::Context {
    let has_keyspace = !wire_key(&client.border(Bytes::new())).is_empty();
    let api = if has_keyspace {
        kvrpcpb::ApiVersion::V2
    } else {
        kvrpcpb::ApiVersion::V1
    };
    let meta = region.region.clone().unwrap_or_default();
    kvrpcpb::Context {
        region_id: meta.id,
        region_epoch: meta.region_epoch,
        peer: region.leader,
        api_version: api.into(),
        ..Default::default()
    }
}

async fn leader_address(routes: &ReadAhead, region: &pdpb::Region) -> anyhow::Result<String> {
    let id = region.region.as_ref().map_or(0, |region| region.id);
    let store = region.leader.map_or(0, |leader| leader.store_id);
    let found = routes.address(StoreId(store)).await;
    found.with_context(|| format!("find the leader of region {id}"))
}

fn dial(client: &TxnClient, address: &str) -> anyhow::Result<TikvClient<Channel>> {
    let channel = direct::channel(client.pd().dialer(), address)?;
    Ok(TikvClient::new(channel).max_decoding_message_size(usize::MAX))
}

fn check(error: String) -> anyhow::Result<()> {
    if error.is_empty() { Ok(()) } else { bail!(error) }
}

fn history_rows(info: &MvccInfo, form: Form) -> Vec<Vec<Field>> {
    let row = |family: &str, kind: Value, start_ts: u64, commit_ts: Value, value: &[u8], note: String| {
        vec![
            ("family", family.into()),
            ("type", kind),
            ("start_ts", start_ts.into()),
            ("commit_ts", commit_ts),
            ("value", if value.is_empty() { Value::Null } else { form.value(value) }),
            ("note", if note.is_empty() { Value::Null } else { note.into() }),
        ]
    };
    let lock = info.lock.iter().map(|lock| {
        let kind = op_name(lock.r#type()).into();
        row(
            "lock",
            kind,
            lock.start_ts,
            Value::Null,
            &lock.short_value,
            lock_note(lock, form),
        )
    });
    let writes = info.writes.iter().map(|write| {
        let note = if write.has_overlapped_rollback {
            "overlaps a rollback of the transaction with this start_ts"
        } else {
            ""
        };
        let kind = op_name(write.r#type()).into();
        row(
            "write",
            kind,
            write.start_ts,
            write.commit_ts.into(),
            &write.short_value,
            note.to_owned(),
        )
    });
    let values = info.values.iter().map(|value| {
        row(
            "default",
            Value::Null,
            value.start_ts,
            Value::Null,
            &value.value,
            String::new(),
        )
    });
    lock.chain(writes).chain(values).collect()
}

fn lock_note(lock: &MvccLock, form: Form) -> String {
    let mut notes = vec![
        format!("primary {}", form.print(&lock.primary)),
        format!("ttl {} ms", lock.ttl),
    ];
    if lock.for_update_ts != 0 {
        notes.push(format!("for_update_ts {}", lock.for_update_ts));
    }
    if lock.use_async_commit {
        notes.push(format!("async commit with {} secondaries", lock.secondaries.len()));
    }
    notes.join(", ")
}

fn lock_row(lock: &LockInfo, clock: &ClockMap, prefix: &Bytes, form: Form) -> Vec<Field> {
    let user = |key: &Bytes| form.key(key.strip_prefix(&prefix[..]).unwrap_or(key));
    let some = |ts: u64| if ts == 0 { Value::Null } else { ts.into() };
    vec![
        ("key", user(&lock.key)),
        ("type", op_name(lock.lock_type()).into()),
        ("start_ts", lock.lock_version.into()),
        ("began_ms", clock.time_of(Ts(lock.lock_version)).0.into()),
        ("ttl_ms", lock.lock_ttl.into()),
        ("primary", user(&lock.primary_lock)),
        ("for_update_ts", some(lock.lock_for_update_ts)),
        ("min_commit_ts", some(lock.min_commit_ts)),
        ("async_commit", json!(lock.use_async_commit)),
    ]
}

fn op_name(op: Op) -> &'static str {
    match op {
        Op::Put | Op::Insert => "put",
        Op::Del => "delete",
        Op::Lock | Op::SharedLock => "lock",
        Op::Rollback => "rollback",
        Op::PessimisticLock | Op::SharedPessimisticLock => "pessimistic",
        Op::CheckNotExists => "check",
    }
}
