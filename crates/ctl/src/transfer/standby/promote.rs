//! `promote`: returns a standby to its recovery point, and ends its job. It does not contact the source.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use backup::Coverage;
use backup::job::lease::{self, Lease};
use backup::job::{barrier, raise_tso};
use base::Ts;
use bytes::Bytes;
use client::{Api, ChangeKind, ClientOptions, KeyRange, Keyspace, TxnClient};
use futures::StreamExt;
use prost::Message;
use proto::ferrite_backup::{Family, Span, StandbyCheckpoint};

use super::writes::Writes;
use super::{is_standby, latest_checkpoint, point_fields, safe_point_name, watch};
use crate::output::{Field, Output};
use crate::transfer::migrate::JobError;
use crate::transfer::{Client, Cluster, Record};
use crate::{Args, endpoints, options};

/// One pass undoes the changes, and the next one finds nothing. More are needed only if something still writes.
const PASSES_MAX: usize = 4;
const KEYS_PER_READ: usize = 256;

/// Make a standby a consistent snapshot of its source, and end its job; exit code 1 if there is no standby.
///
/// Stop `migrate --follow` first. The source may be unreachable. Without --yes, the command only prints the source's time that
/// each standby has reached. See docs/how-to/standby.md.
#[derive(Debug, clap::Args)]
pub struct PromoteArgs {
    /// Promote only these jobs of `ferrite ctl job` [default: every standby].
    #[arg(value_name = "JOB")]
    ids: Vec<String>,
    /// Confirm that the source's later changes are given up.
    #[arg(long)]
    yes: bool,
}

pub async fn run(global: &Args, out: &mut Output<impl Write>, args: &PromoteArgs) -> Result<bool> {
    let cluster = backup::job::Cluster::connect(&endpoints(global), options(global)).await?;
    let jobs = lease::list(&cluster).await?;
    let mut jobs = [jobs.running, jobs.unfinished].concat();
    jobs.retain(|job| is_standby(job) && (args.ids.is_empty() || args.ids.contains(&job.id)));
    if let Some(id) = args.ids.iter().find(|id| jobs.iter().all(|job| job.id != **id)) {
        bail!("there is no standby job {id}; each run of its command has a new id, see `ferrite ctl job`");
    }
    let mut standbys: Vec<(&Span, StandbyCheckpoint)> = Vec::new();
    for span in jobs.iter().flat_map(|job| &job.spans) {
        if standbys.iter().all(|(known, _)| *known != span) {
            standbys.push((span, latest_checkpoint(&jobs, span).unwrap_or_default()));
        }
    }
    if standbys.is_empty() {
        eprintln!("this cluster has no standby; see `ferrite ctl job`");
        return Ok(false);
    }
    if !args.yes {
        out.table(Vec::from_iter(
            standbys.iter().map(|(span, state)| fields(&cluster, span, state)),
        ))?;
        out.flush()?;
        bail!("nothing was promoted: pass --yes to give up the changes that the source has made after these times");
    }
    for (span, state) in &standbys {
        check_point(&cluster, span, state)?;
    }
    let mut rows = Vec::new();
    for (span, _) in standbys {
        let (state, undone) = promote(global, &cluster, span).await?;
        let name = safe_point_name(&state);
        eprintln!("if the source stays in use, let its GC continue: `ferrite ctl gc release {name} --yes` there");
        if span.family() != Family::Txn {
            eprintln!("unless something else watches these raw keys, also run `ferrite ctl feed disable` for them there");
        }
        rows.push([fields(&cluster, span, &state), vec![("undone_keys", undone.into())]].concat());
    }
    out.table(rows)?;
    Ok(true)
}

/// Returns the standby's last state, and the number of keys that were returned to it.
async fn promote(global: &Args, cluster: &backup::job::Cluster, span: &Span) -> Result<(StandbyCheckpoint, u64)> {
    let keys = Coverage::of(cluster.api(), std::slice::from_ref(span));
    let options = ClientOptions {
        api: keys.keyspace_id.map(Keyspace::Id).map_or(Api::V1, Api::V2),
        ..options(global)
    };
    let target = Cluster::connect(&endpoints(global), options, span.family() == Family::Txn).await?;
    let job = Lease::hold(
        cluster,
        proto::jobs::PROMOTE,
        String::new(),
        vec![span.clone()],
        async |lease| {
            let state = latest_checkpoint(&lease.predecessors().await?, span).unwrap_or_default();
            check_point(cluster, span, &state)?;
            // Applications may have stored the source's timestamps. This comes first, because it requires the admin role.
            raise_tso(cluster, state.applied_ts).await?;
            // This replaces the follower's record, so that it cannot resume, while this command can be repeated.
            lease.set_checkpoint(state.encode_to_vec().into());
            lease.set_snapshot_ts(Ts(state.source_ts));
            lease.set_gc_barrier(safe_point_name(&state));
            lease.begin().await?;
            let Client::Txn(client) = &target.client else {
                return Ok((state, 0));
            };
            let undone = undo(client, &target, &keys.range, Ts(state.target_ts), lease).await?;
            Ok((state, undone))
        },
    );
    let (state, undone) = job
        .await
        .map_err(|JobError(error)| match error.downcast_ref::<backup::Error>() {
            Some(backup::Error::Busy { kind, .. }) if kind == proto::jobs::STANDBY => {
                anyhow!("the standby of {keys} is still following its source: stop `ferrite ctl migrate --follow` first")
            }
            _ => error,
        })?;
    barrier::release(cluster, &safe_point_name(&state)).await;
    Ok((state, undone))
}

fn check_point(cluster: &backup::job::Cluster, span: &Span, state: &StandbyCheckpoint) -> Result<()> {
    ensure!(
        state.source_ts > 0,
        "the standby of {} has no complete copy of its source, so nothing was promoted; let `migrate --follow` catch up, or give \
         it up with `ferrite ctl job forget`",
        Coverage::of(cluster.api(), std::slice::from_ref(span))
    );
    Ok(())
}

/// Makes the range equal to its snapshot at `ts`. The target's own feed names the keys, so the cost does not grow with the range.
async fn undo(client: &TxnClient, target: &Cluster, range: &KeyRange, ts: Ts, lease: &Lease<'_>) -> Result<u64> {
    let (mut writes, mut undone) = (Writes::new(target, lease), 0);
    for _ in 0..PASSES_MAX {
        let (now, undone_before) = (client.timestamp().await?, undone);
        let mut feed = watch(target, range, Some(ts), Duration::ZERO).await?;
        while feed.checkpoint() < now {
            let changes = feed.next().await.context("the feed has ended")??.changes;
            let is_point = |kind| matches!(kind, ChangeKind::Put | ChangeKind::Delete);
            ensure!(
                changes.iter().all(|change| is_point(change.kind)),
                "a range deletion or an ingestion in this cluster has destroyed the standby's recovery point; to use the keys as \
                 they are, run `ferrite ctl job forget`"
            );
            let keys = Vec::from_iter(BTreeSet::from_iter(changes.into_iter().map(|change| change.key)));
            for keys in keys.chunks(KEYS_PER_READ) {
                // A key that changes again later in the feed must be found equal by then.
                writes.flush().await?;
                let latest = client.timestamp().await?;
                let (mut old, current) = futures::try_join!(read(client, keys, ts), read(client, keys, latest))?;
                for key in keys {
                    let value = old.remove(key);
                    if value.as_ref() == current.get(key) {
                        continue;
                    }
                    let key = key.clone();
                    match value {
                        Some(value) => writes.put(Record { key, value, ttl: None }).await?,
                        None => writes.delete(key).await?,
                    }
                    undone += 1;
                }
            }
        }
        writes.flush().await?;
        if undone == undone_before {
            return Ok(undone);
        }
    }
    bail!("clients keep writing to the standby; stop them, and repeat the command")
}

async fn read(client: &TxnClient, keys: &[Bytes], ts: Ts) -> Result<BTreeMap<Bytes, Bytes>> {
    Ok(BTreeMap::from_iter(client.snapshot(ts).batch_get(keys.to_vec()).await?))
}

fn fields(cluster: &backup::job::Cluster, span: &Span, state: &StandbyCheckpoint) -> Vec<Field> {
    let keys = Coverage::of(cluster.api(), std::slice::from_ref(span));
    let data = if span.family() == Family::Txn { "txn" } else { "raw" };
    [
        vec![("keys", keys.to_string().into()), ("data", data.into())],
        point_fields(state),
    ]
    .concat()
}
