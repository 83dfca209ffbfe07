//! Shows the data of a stopped store, without changing it.

use std::io::Write;

use base::{RegionId, Ts};
use bytes::Bytes;
use engine::{Cf, Engine, keys};
use proto::metapb::{PeerRole, Region};
use raftstore::data::digest;
use raftstore::offline::{self, Facts};
use serde_json::{Value, json};
use txn::gc;

use super::{Disk, boundary, stores};
use crate::output::{Field, Output};
use crate::text::Form;

/// Only PD knows how far GC may have advanced, so comparisons exclude every version that GC could remove at any safe point.
const ANY_SAFE_POINT: Ts = Ts::MAX;

pub fn regions(disk: &Disk, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let rows = disk.facts()?.iter().map(|facts| short(facts, out.form)).collect();
    out.table(rows)?;
    Ok(true)
}

/// Shows the committed membership, by which `unsafe-recover` plans. After a crash, the applied one can lack some stores.
fn short(facts: &Facts, form: Form) -> Vec<Field> {
    let (region, log) = (&facts.known, &facts.log);
    let me = raftstore::region::peer_of(region, facts.peer);
    let epoch = region.region_epoch.unwrap_or_default();
    vec![
        ("id", region.id.into()),
        ("state", facts.state.name().into()),
        ("start", boundary(form, &region.start_key)),
        ("end", boundary(form, &region.end_key)),
        ("version", epoch.version.into()),
        ("conf_ver", epoch.conf_ver.into()),
        ("stores", stores(region.peers.iter())),
        ("role", me.map_or(Value::Null, |me| role(me.role()).into())),
        ("applied", facts.applied.index.into()),
        ("commit", log.commit.into()),
        ("first", (log.truncated.index + 1).into()),
        ("last", log.last.index.into()),
        ("last_term", log.last.term.into()),
    ]
}

fn role(role: PeerRole) -> &'static str {
    match role {
        PeerRole::Voter => "voter",
        PeerRole::Learner => "learner",
        PeerRole::IncomingVoter => "incoming-voter",
        PeerRole::DemotingVoter => "demoting-voter",
    }
}

pub fn region(disk: &Disk, out: &mut Output<impl Write>, id: RegionId) -> anyhow::Result<bool> {
    let Some(facts) = disk.facts()?.into_iter().find(|facts| facts.id() == id) else {
        eprintln!("the store has no record of region {id}");
        return Ok(false);
    };
    let peers: Vec<String> = facts
        .known
        .peers
        .iter()
        .map(|peer| format!("{} on store {} ({})", peer.id, peer.store_id, role(peer.role())))
        .collect();
    let mut fields = short(&facts, out.form);
    fields.retain(|(name, _)| *name != "stores");
    fields.extend([
        ("store", facts.store.0.into()),
        ("peer", facts.peer.0.into()),
        ("peers", json!(peers)),
        ("applied_term", facts.applied.term.into()),
        ("term", facts.log.term.into()),
        ("vote", facts.log.vote.into()),
        ("truncated", facts.log.truncated.index.into()),
        ("truncated_term", facts.log.truncated.term.into()),
        ("since_version", facts.since.version.into()),
        ("since_conf_ver", facts.since.conf_ver.into()),
        (
            "merging_into",
            facts.merging.as_ref().map_or(Value::Null, |merging| merging.target.id.into()),
        ),
        (
            "merged_into",
            if facts.merged_into.is_some() {
                facts.merged_into.0.into()
            } else {
                Value::Null
            },
        ),
    ]);
    if facts.state.holds_range() {
        let families = digest::digest(&*disk.engine.snapshot(), &facts.region, digest::NO_GARBAGE, Ts::default())?;
        let names = [
            (Cf::Default, "default_keys", "default_bytes"),
            (Cf::Lock, "lock_keys", "lock_bytes"),
            (Cf::Write, "write_keys", "write_bytes"),
        ];
        for (cf, keys_field, bytes_field) in names {
            // Raw and transactional pairs count under the column family that requests name.
            let named = families.iter().filter(|family| family.cf.shared() == cf);
            let (keys, bytes) = named.fold((0u64, 0u64), |sum, family| (sum.0 + family.keys, sum.1 + family.bytes));
            fields.extend([(keys_field, keys.into()), (bytes_field, bytes.into())]);
        }
    }
    out.card(fields)?;
    Ok(true)
}

pub fn check(disk: &Disk, out: &mut Output<impl Write>) -> anyhow::Result<bool> {
    let all = disk.facts()?;
    let faults = offline::check(&all, &*disk.log, &*disk.snapshots)?;
    let is_good = faults.is_empty();
    let rows = faults
        .into_iter()
        .map(|(region, fault)| vec![("region", Value::from(region.0)), ("fault", fault.into())])
        .collect::<Vec<_>>();
    eprintln!("store {}: {} regions, {} faults", disk.id, all.len(), rows.len());
    out.table(rows)?;
    Ok(is_good)
}

/// Returns the regions that hold data, or the requested one.
fn select_regions(disk: &Disk, region: Option<RegionId>) -> anyhow::Result<Vec<Facts>> {
    let mut all = disk.facts()?;
    all.retain(|facts| facts.state.holds_range() && region.is_none_or(|id| facts.id() == id));
    Ok(all)
}

pub fn digests(disk: &Disk, out: &mut Output<impl Write>, region: Option<RegionId>) -> anyhow::Result<bool> {
    let all = select_regions(disk, region)?;
    for facts in &all {
        let families = digest::digest(&*disk.engine.snapshot(), &facts.region, gc::garbage_filter, ANY_SAFE_POINT)?;
        out.row(vec![
            ("region", facts.region.id.into()),
            ("applied", facts.applied.index.into()),
            ("keys", families.iter().map(|family| family.keys).sum::<u64>().into()),
            ("bytes", families.iter().map(|family| family.bytes).sum::<u64>().into()),
            ("digest", format!("{:016x}", digest::sum(&families)).into()),
        ])?;
    }
    Ok(!all.is_empty())
}

pub fn compare(disk: &Disk, other: &Disk, out: &mut Output<impl Write>, region: Option<RegionId>) -> anyhow::Result<bool> {
    if disk.cluster != other.cluster {
        anyhow::bail!("the stores belong to different clusters");
    }
    let theirs = select_regions(other, region)?;
    let (mut same, mut rows) = (true, Vec::new());
    for facts in select_regions(disk, region)? {
        let Some(twin) = theirs.iter().find(|twin| twin.id() == facts.id()) else {
            continue;
        };
        let difference = if facts.applied == twin.applied {
            first_difference(&*disk.engine, &*other.engine, &facts.region)?
        } else {
            None
        };
        let outcome = match &difference {
            _ if facts.applied != twin.applied => "not at the same applied index".to_owned(),
            _ if facts.region != twin.region => "the regions differ".to_owned(),
            Some((cf, key)) => format!("differs in {} at {}", cf.name(), out.form.print(key)),
            None => "same".to_owned(),
        };
        same &= facts.applied != twin.applied || outcome == "same";
        rows.push(vec![
            ("region", facts.region.id.into()),
            ("applied", facts.applied.index.into()),
            ("other_applied", twin.applied.index.into()),
            ("outcome", outcome.into()),
        ]);
    }
    eprintln!("stores {} and {} have {} regions in common", disk.id, other.id, rows.len());
    out.table(rows)?;
    Ok(same)
}

/// Returns the first difference between two stores, as region keys.
fn first_difference(one: &dyn Engine, other: &dyn Engine, region: &Region) -> anyhow::Result<Option<(Cf, Bytes)>> {
    let (start, end) = (keys::data_key(&region.start_key), keys::data_end_key(&region.end_key));
    let open = |engine: &dyn Engine, cf| -> engine::Result<_> {
        let (mut cursor, mut is_garbage) = (
            engine.snapshot().cursor(cf, &start, &end)?,
            gc::garbage_filter(cf, ANY_SAFE_POINT),
        );
        let pairs = std::iter::from_fn(move || cursor.next().transpose());
        Ok(pairs.filter(move |pair| !pair.as_ref().is_ok_and(|(key, value)| is_garbage(key, value))))
    };
    for cf in Cf::DATA {
        let (mut a, mut b) = (open(one, cf)?, open(other, cf)?);
        loop {
            let (left, right) = (a.next().transpose()?, b.next().transpose()?);
            if left == right {
                if left.is_none() {
                    break;
                }
                continue;
            }
            let keys = [left, right].into_iter().flatten().map(|(key, _)| key);
            return Ok(keys.min().map(|key| (cf.shared(), keys::region_key(&key))));
        }
    }
    Ok(None)
}
