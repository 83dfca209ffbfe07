//! `compact`: makes stores rewrite their data, one key range after another.

use std::io::Write;

use anyhow::ensure;
use base::MonoTime;
use bytes::Bytes;
use client::RawClient;
use engine::keys;
use proto::debugpb::debug_client::DebugClient;
use proto::debugpb::{CompactRequest, Db};
use proto::metapb::Store;

use super::direct;
use super::output::Output;
use super::progress::Progress;

/// A store is compacted in at most this many requests. Each one also rewrites the SSTs at its bounds.
const STEPS_MAX: usize = 100;

/// Rewrite the data of stores to free all the space of deleted and overwritten values.
///
/// Stores free most of that space automatically. This command compacts one store at a time, while it serves requests. It
/// also encrypts all data with the current data key, after which the older keys are retired.
#[derive(Debug, clap::Args)]
pub struct CompactArgs {
    /// Compact only this store. Can be repeated [default: all stores].
    #[arg(long, value_name = "ID")]
    store: Vec<u64>,
}

pub async fn run(client: &RawClient, out: &mut Output<impl Write>, args: &CompactArgs) -> anyhow::Result<bool> {
    let mut stores = client.pd().stores(true).await?;
    for id in &args.store {
        let exists = stores.iter().any(|store| store.id == *id);
        ensure!(exists, "store {id} does not exist; `ferrite ctl store` lists the stores");
    }
    stores.retain(|store| args.store.is_empty() || args.store.contains(&store.id));
    let regions = super::inspect::list(client, usize::MAX).await?;
    let starts = regions.into_iter().filter_map(|region| Some(region.region?.start_key));
    let bounds = step_bounds(starts.filter(|key| !key.is_empty()).collect());

    let (mut rows, mut failed) = (Vec::new(), 0);
    for store in &stores {
        let started = MonoTime::now();
        match compact(client, store, &bounds).await {
            Ok(()) => rows.push(vec![
                ("store", store.id.into()),
                ("seconds", MonoTime::now().since(started).as_secs().into()),
            ]),
            Err(error) => {
                eprintln!("store {}: {error:#}", store.id);
                failed += 1;
            }
        }
    }
    out.table(rows)?;
    out.flush()?;
    ensure!(failed == 0, "{failed} of {} stores were not compacted", stores.len());
    Ok(true)
}

/// Divides the engine's whole key space at some of the given region boundaries. The first and the last bound are empty.
fn step_bounds(boundaries: Vec<Bytes>) -> Vec<Bytes> {
    let regions_per_step = (boundaries.len() + 1).div_ceil(STEPS_MAX);
    let chosen = boundaries.iter().skip(regions_per_step - 1).step_by(regions_per_step);
    let mut bounds = vec![Bytes::new()];
    bounds.extend(chosen.map(|key| keys::data_key(key)));
    bounds.push(Bytes::new());
    bounds
}

async fn compact(client: &RawClient, store: &Store, bounds: &[Bytes]) -> anyhow::Result<()> {
    let mut debug = DebugClient::new(direct::channel(client.pd().dialer(), &store.address)?);
    let mut progress = Progress::start(format!("store {}", store.id), bounds.len() - 1);
    for step in bounds.windows(2) {
        let request = CompactRequest {
            db: Db::Kv.into(),
            from_key: step[0].clone(),
            to_key: step[1].clone(),
            ..CompactRequest::default()
        };
        let response = debug.compact(request).await;
        response.map_err(|status| direct::failure(&store.address, &status))?;
        progress.advance();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_cover_all_keys_and_are_limited() {
        for (regions, steps) in [(1, 1), (2, 2), (100, 100), (101, 51), (5000, 100)] {
            let bounds = step_bounds((1..regions).map(|number| format!("{number:05}").into()).collect());
            assert_eq!(bounds.len() - 1, steps, "{regions} regions");
            assert!(bounds[0].is_empty() && bounds[steps].is_empty() && bounds[..steps].is_sorted());
        }
    }
}
