//! The parts of PD's state that must survive the loss of PD: the jumps of the TSO, the GC safe points, and the keyspaces' states
//! and quotas.
//!
//! Each store keeps a copy in its engine. All functions may block.

use anyhow::Context;
use base::ClockMap;
use engine::{Batch, Cf, Engine, keys};
use pd::tso::{decode_jumps, encode_jumps};
use prost::Message;
use proto::ferrite_clock::Jumps;
use proto::ferrite_raft as wire;
use proto::ferrite_tenant::{KeyspacePolicy, Policy};
use txn::gc::{SafePoint, SafePoints};

pub fn read_clock_map(engine: &dyn Engine) -> anyhow::Result<ClockMap> {
    let stored: Jumps = read(engine, keys::CLOCK_MAP).context("read the store's copy of the jumps of the TSO")?;
    Ok(ClockMap::new(decode_jumps(&stored.jumps)))
}

/// Replaces the map durably.
pub fn write_clock_map(engine: &dyn Engine, map: &ClockMap) -> anyhow::Result<()> {
    let jumps = encode_jumps(map.jumps());
    write(engine, keys::CLOCK_MAP, &Jumps { jumps }).context("save the jumps of the TSO")
}

pub fn read_safe_points(engine: &dyn Engine) -> anyhow::Result<SafePoints> {
    let stored: wire::SafePoints = read(engine, keys::GC_SAFE_POINTS).context("read the store's copy of the GC safe points")?;
    Ok(stored.into())
}

/// Durably raises the safe point of each key to the highest in `learned`, and returns the result. Calls must not overlap.
pub fn raise_safe_points(engine: &dyn Engine, learned: &[SafePoints]) -> anyhow::Result<SafePoints> {
    let highest = SafePoint::default();
    highest.raise_each(&read_safe_points(engine)?);
    learned.iter().for_each(|points| highest.raise_each(points));
    let mut stored = highest.all().to_wire().unwrap_or_else(|| wire::SafePoints {
        shared: highest.lowest().0,
        ..wire::SafePoints::default()
    });
    // Otherwise the entries of deleted keyspaces would stay forever.
    let shared = stored.shared;
    stored.keyspaces.retain(|_, ts| *ts != shared);
    write(engine, keys::GC_SAFE_POINTS, &stored).context("save the GC safe points")?;
    Ok(stored.into())
}

pub fn read_keyspaces(engine: &dyn Engine) -> anyhow::Result<Vec<KeyspacePolicy>> {
    let stored: Policy = read(engine, keys::KEYSPACES).context("read the store's copy of the keyspaces")?;
    Ok(stored.keyspaces)
}

/// Replaces the keyspaces durably, unless they are the same.
pub fn write_keyspaces(engine: &dyn Engine, keyspaces: Vec<KeyspacePolicy>) -> anyhow::Result<()> {
    if read_keyspaces(engine).is_ok_and(|stored| stored == keyspaces) {
        return Ok(());
    }
    let policy = Policy {
        keyspaces,
        ..Policy::default()
    };
    write(engine, keys::KEYSPACES, &policy).context("save the keyspaces")?;
    tracing::info!(
        count = policy.keyspaces.len(),
        "saved the keyspaces that are limited or not enabled"
    );
    Ok(())
}

fn read<M: Message + Default>(engine: &dyn Engine, key: &[u8]) -> anyhow::Result<M> {
    Ok(M::decode(engine.get(Cf::Local, key)?.unwrap_or_default())?)
}

fn write(engine: &dyn Engine, key: &'static [u8], message: &impl Message) -> engine::Result<()> {
    let mut batch = Batch::new();
    batch.put(Cf::Local, key, message.encode_to_vec());
    engine.write(batch)?;
    engine.sync()
}

#[cfg(test)]
mod tests {
    use engine::MemEngine;

    use super::*;

    fn points(shared: u64, keyspaces: &[(u32, u64)]) -> SafePoints {
        let keyspaces = keyspaces.iter().copied().collect();
        wire::SafePoints {
            shared,
            keyspaces,
            journal_floor: None,
        }
        .into()
    }

    #[test]
    fn a_pd_that_has_lost_its_safe_points_does_not_lower_the_copy() {
        let engine = MemEngine::new();
        assert_eq!(read_safe_points(&engine).unwrap(), points(0, &[]));
        raise_safe_points(&engine, &[points(50, &[(1, 90), (2, 10)])]).unwrap();
        raise_safe_points(&engine, &[points(0, &[]), points(20, &[])]).unwrap();
        assert_eq!(read_safe_points(&engine).unwrap(), points(50, &[(1, 90), (2, 20)]));
        raise_safe_points(&engine, &[points(60, &[])]).unwrap();
        assert_eq!(read_safe_points(&engine).unwrap(), points(60, &[(1, 90)]));
    }
}
