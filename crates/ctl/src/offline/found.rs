//! `found-pd`: rebuilds PD from a store's data, after all PD members are lost.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use base::{Ts, WallTime, codec};
use engine::{Cf, Engine, keys};
use kv_server::disk::pd_copy;
use net::random_id;
use pd::log::file::FileLog;
use pd::{MemberId, recovery};
use raftstore::offline::Facts;

use super::Disk;
use super::keys::Keys;

/// Rebuild PD from a store's data, after the data of all PD members is lost.
///
/// Stores keep their data. Placement rules, settings and etcd data are lost. See docs/operate/recover.md.
#[derive(Debug, clap::Args)]
pub struct FoundArgs {
    data_dir: PathBuf,
    /// Confirm the change.
    #[arg(long)]
    yes: bool,
}

/// Runs the command. `replicas` becomes the cluster's replica count.
pub fn found(
    args: &FoundArgs,
    open: impl Fn(&Path) -> anyhow::Result<Disk>,
    replicas: usize,
    keys: &Keys,
) -> anyhow::Result<bool> {
    let (disk, dir) = (open(&args.data_dir)?, args.data_dir.join("pd"));
    let member = MemberId(random_id());
    // A start that waited for other members leaves a log without data.
    let is_empty = |keyring| FileLog::open_with(&dir, member, keyring).is_ok_and(|log| log.stored().is_empty());
    if dir.join("log").exists() && !keys.of_pd(&dir).is_ok_and(is_empty) {
        bail!(
            "{} already holds PD data: recover it with `ferrite ctl offline unsafe-recover-pd`, or move it aside if it is corrupt",
            dir.display()
        );
    }
    let facts = disk.facts()?;
    let seen = recovery::Seen {
        cluster: disk.cluster,
        level: raftstore::store::read_level(&*disk.engine)?,
        id: facts.iter().flat_map(ids).max().unwrap_or_default(),
        ts: newest(&*disk.engine)?,
        keyspace: last_keyspace(&*disk.engine)?,
        clock_map: pd_copy::read_clock_map(&*disk.engine)?,
        // A higher one would let GC pass locks that are not resolved yet.
        safe_point: pd_copy::read_safe_points(&*disk.engine)?.lowest(),
        keyspaces: pd_copy::read_keyspaces(&*disk.engine)?,
        regions: facts
            .into_iter()
            .filter(|facts| facts.state.holds_range() && !facts.is_removed())
            .map(|facts| facts.region)
            .collect(),
    };
    let count = seen.regions.len();
    let begun = recovery::rebuild_from_store(member, seen, replicas as u32, WallTime::now());
    let begun = begun.context("the store holds no region: use another store's directory")?;
    if !args.yes {
        eprintln!(
            "nothing was changed: pass --yes to create a PD for cluster {} with {count} regions",
            disk.cluster
        );
        return Ok(true);
    }
    kv_server::disk::private_dir::create(&dir).with_context(|| format!("create directory {}", dir.display()))?;
    FileLog::open_with(&dir, member, keys.of_new_pd(&dir)?)?
        .begin(begun)
        .context("write the initial PD state")?;
    eprintln!("done: start this process first, with --role all, then the others");
    eprintln!(
        "GC is paused until you run `ferrite ctl gc remove {} --yes`",
        recovery::REBUILT_BARRIER
    );
    Ok(true)
}

/// Returns the region, peer and store IDs that a replica knows.
fn ids(facts: &Facts) -> impl Iterator<Item = u64> + '_ {
    let peers = facts.known.peers.iter().flat_map(|peer| [peer.id, peer.store_id]);
    peers.chain([facts.region.id, facts.peer.0, facts.store.0])
}

/// Returns the highest ID of a keyspace that has keys. In API V1, which has no keyspaces, the result is arbitrary.
fn last_keyspace(engine: &dyn Engine) -> anyhow::Result<u32> {
    let (snapshot, mut last) = (engine.snapshot(), 0);
    for (mode, cf) in [(b'r', Cf::RawDefault), (b'x', Cf::Write)] {
        let mut keys = snapshot.cursor(cf, &keys::data_key(&[mode]), &keys::data_key(&[mode + 1]))?;
        keys.omit_values();
        if let Some((key, _)) = keys.prev()?
            && let Some(&[a, b, c]) = key.get(2..5)
        {
            last = last.max(u32::from_be_bytes([0, a, b, c]));
        }
    }
    Ok(last)
}

/// Returns the highest timestamp of a finished transaction. The clocks may be behind it.
fn newest(engine: &dyn Engine) -> anyhow::Result<Ts> {
    let snapshot = engine.snapshot();
    let mut versions = snapshot.cursor(Cf::Write, &keys::data_key(b""), &keys::data_end_key(b""))?;
    let mut newest = Ts(0);
    while let Some((key, _)) = versions.next()? {
        newest = newest.max(codec::decode_ts_desc(&key)?.1);
    }
    Ok(newest)
}
