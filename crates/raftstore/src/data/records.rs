//! Reads and writes the store's own records in the engine: its identity, and the states of its regions.

use base::{ClusterId, ClusterLevel, RegionId, StoreId};
use engine::{Batch, Cf, Engine, keys};
use prost::Message;
use proto::ferrite_raft::{ApplyState, RaftState, RegionState, StoreIdent, region_state};
use proto::ferrite_rescue::QuarantineState;
use proto::metapb::Region;

use crate::log::{INITIAL, RaftLog, RaftWrite};
use crate::migrate::format_1;
use crate::region::quarantine::Quarantine;
use crate::{Error, Result, region};

pub(crate) fn read<M: Message + Default>(engine: &dyn Engine, key: &[u8], what: &'static str) -> Result<Option<M>> {
    let bytes = engine
        .get(Cf::Local, key)
        .map_err(|source| Error::Engine { act: "read", source })?;
    bytes
        .map(|bytes| M::decode(bytes).map_err(|source| Error::Decode { what, source }))
        .transpose()
}

/// Reads the store's identity. Returns `None` for a new engine.
pub fn read_ident(engine: &dyn Engine) -> Result<Option<StoreIdent>> {
    let ident: Option<StoreIdent> = read(engine, keys::STORE_IDENT, "store identity")?;
    match ident {
        Some(ident) if !(format_1::SEPARATED..=ClusterLevel::NEWEST.into()).contains(&ident.format) => Err(Error::Format {
            found: ident.format,
            wanted: ClusterLevel::NEWEST.into(),
        }),
        ident => Ok(ident),
    }
}

/// Writes and syncs the store's identity. This must be the first write to the engine.
pub fn write_ident(engine: &dyn Engine, cluster: ClusterId, store: StoreId) -> Result<()> {
    let ident = StoreIdent {
        cluster_id: cluster.0,
        store_id: store.0,
        format: ClusterLevel::OLDEST.into(),
    };
    put_ident(engine, ident)
}

/// Reads the highest cluster level that the store has recorded. It is below the floor until the first start after an upgrade.
pub fn read_level(engine: &dyn Engine) -> Result<ClusterLevel> {
    Ok(read_ident(engine)?.unwrap_or_default().format.into())
}

/// Records a higher cluster level durably. It becomes the store's format, so that older releases reject the store.
pub fn raise_level(engine: &dyn Engine, level: ClusterLevel) -> Result<()> {
    let ident = read_ident(engine)?.expect("a store records its identity first");
    assert!(level >= ident.format.into(), "level {level} is below format {}", ident.format);
    let format = level.into();
    put_ident(engine, StoreIdent { format, ..ident })
}

fn put_ident(engine: &dyn Engine, ident: StoreIdent) -> Result<()> {
    let mut batch = Batch::new();
    batch.put(Cf::Local, keys::STORE_IDENT, ident.encode_to_vec());
    engine
        .write(batch)
        .and_then(|()| engine.sync())
        .map_err(|source| Error::Engine {
            act: "write identity to",
            source,
        })
}

/// Reads the store's quarantine, which is zero unless it has noticed a rollback of its disk.
pub fn read_quarantine(engine: &dyn Engine) -> Result<Quarantine> {
    let state: QuarantineState = read(engine, keys::QUARANTINE, "quarantine")?.unwrap_or_default();
    Ok(Quarantine(state.first_trusted_id))
}

/// Raises the store's quarantine durably. It takes effect when the peers are next loaded.
pub fn write_quarantine(engine: &dyn Engine, quarantine: Quarantine) -> Result<()> {
    let first_trusted_id = quarantine.0.max(read_quarantine(engine)?.0);
    let mut batch = Batch::new();
    batch.put(
        Cf::Local,
        keys::QUARANTINE,
        QuarantineState { first_trusted_id }.encode_to_vec(),
    );
    let written = engine.write(batch).and_then(|()| engine.sync());
    written.map_err(|source| Error::Engine { act: "write", source })
}

/// Writes and syncs new regions with their initial membership. The log comes first, because recovery rejects a region without
/// one.
pub fn write_regions(engine: &dyn Engine, log: &dyn RaftLog, store: StoreId, regions: &[Region]) -> Result<()> {
    let state = RaftState {
        term: INITIAL.term,
        vote: 0,
        commit: INITIAL.index,
        truncated_index: INITIAL.index,
        truncated_term: INITIAL.term,
    };
    let fresh = |region: &Region| RaftWrite {
        region: RegionId(region.id),
        state: Some(state),
        ..RaftWrite::default()
    };
    let writes: Vec<_> = regions.iter().map(fresh).collect();
    log.write(&writes, true).map_err(|source| Error::Log {
        act: "write regions to",
        source,
    })?;
    let mut batch = Batch::new();
    for region in regions {
        let me = region::peer_on(region, store).map_or(0, |peer| peer.id);
        let state = RegionState {
            state: region_state::State::Normal as i32,
            region: Some(region.clone()),
            peer_id: me,
            since: region.region_epoch,
            ..RegionState::default()
        };
        let applied = ApplyState {
            applied_index: INITIAL.index,
            applied_term: INITIAL.term,
            ..ApplyState::default()
        };
        batch.put(Cf::Local, keys::region_state(RegionId(region.id)), state.encode_to_vec());
        batch.put(Cf::Local, keys::apply_state(RegionId(region.id)), applied.encode_to_vec());
    }
    engine
        .write(batch)
        .and_then(|()| engine.sync())
        .map_err(|source| Error::Engine {
            act: "write regions to",
            source,
        })
}

/// Reads the states of all regions, including tombstones.
pub fn read_region_states(engine: &dyn Engine) -> Result<Vec<RegionState>> {
    region_states_from(engine, RegionId(0))?.collect()
}

/// Reads those states one by one, in the order of their IDs from `first` on.
pub fn region_states_from(engine: &dyn Engine, first: RegionId) -> Result<impl Iterator<Item = Result<RegionState>>> {
    let failed = |source| Error::Engine { act: "scan", source };
    let (start, (_, end)) = (keys::region_state(first), keys::REGION_LOCAL);
    let mut cursor = engine.snapshot().cursor(Cf::Local, &start, end).map_err(failed)?;
    let mut next = move || -> Result<Option<RegionState>> {
        while let Some((key, value)) = cursor.next().map_err(failed)? {
            if keys::parse_region_local(&key).is_some_and(|(_, what)| what == b'm') {
                let what = "region state";
                return RegionState::decode(value)
                    .map(Some)
                    .map_err(|source| Error::Decode { what, source });
            }
        }
        Ok(None)
    };
    Ok(std::iter::from_fn(move || next().transpose()))
}
