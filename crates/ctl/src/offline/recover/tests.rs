//! Tests of offline recovery with a store that has crashed, or whose disk was rolled back.

use base::{ClusterId, PeerId};
use proto::metapb::{LogMark, RegionEpoch};
use raft::eraftpb::EntryType;
use raftstore::command::{ConfKind, ConfOne, encode_conf_change};
use raftstore::log::ledger::Ledger;
use raftstore::log::{Entry, RaftLog, RaftWrite};
use raftstore::region::quarantine::Quarantine;
use raftstore::store::{write_ident, write_quarantine, write_regions};
use tempfile::TempDir;

use super::*;
use crate::offline::keys::Keys;
use crate::offline::{Settings, show};

const QUARANTINE: Quarantine = Quarantine(50);

fn open(dir: &Path) -> anyhow::Result<Disk> {
    let settings = Settings {
        engine: engine::EngineConfig::default(),
        raft_log: raftstore::log::LogConfig::default(),
        encryption: crypto::EncryptionConfig::default(),
        replicas: 3,
    };
    Disk::open(
        dir,
        &settings,
        &Keys::new(&[], &settings.encryption),
        crate::offline::Access::Write,
    )
}

fn peer(store_id: u64) -> Peer {
    Peer {
        id: 10 + store_id,
        store_id,
        ..Peer::default()
    }
}

/// Returns the data directory of the store `id`, which has one region with voters on these stores.
fn store(id: u64, voters: &[u64]) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let engine_dir = dir.path().join("store/engine");
    std::fs::create_dir_all(&engine_dir).unwrap();
    let engine = engine::open(&engine_dir, &engine::EngineConfig::default()).unwrap();
    write_ident(&*engine, ClusterId(1), StoreId(id)).unwrap();
    drop(engine);
    let region = Region {
        id: 9,
        region_epoch: Some(RegionEpoch { conf_ver: 3, version: 2 }),
        peers: voters.iter().copied().map(peer).collect(),
        ..Region::default()
    };
    let disk = open(dir.path()).unwrap();
    write_regions(&*disk.engine, &*disk.log, disk.id, &[region]).unwrap();
    drop(disk);
    dir
}

/// Leaves the records of a start that has noticed a rollback, and has reached the store `other`.
fn quarantine(dir: &TempDir, other: u64) {
    let (disk, mut ledger) = (open(dir.path()).unwrap(), Ledger::default());
    write_quarantine(&*disk.engine, QUARANTINE).unwrap();
    ledger.0.records.insert(other, LogMark::default());
    disk.log.write_ledger(&ledger).unwrap();
}

/// Commits a voter on the store `store_id`, but does not apply the change.
fn commit_voter(dir: &TempDir, store_id: u64) {
    let disk = open(dir.path()).unwrap();
    let facts = disk.facts().unwrap().remove(0);
    let change = ConfOne {
        kind: ConfKind::AddVoter.into(),
        peer: Some(peer(store_id)),
    };
    let mut state = disk.log.find(facts.id()).unwrap().unwrap().state;
    state.commit += 1;
    let entry = Entry {
        entry_type: EntryType::EntryConfChangeV2,
        index: state.commit,
        term: state.term,
        context: encode_conf_change(region::epoch(&facts.known), vec![change]).0.into(),
        ..Entry::default()
    };
    let write = RaftWrite {
        region: facts.id(),
        entries: vec![entry],
        state: Some(state),
        ..RaftWrite::default()
    };
    disk.log.write(&[write], true).unwrap();
}

fn write_report(dir: &TempDir) -> PathBuf {
    let (path, report) = (
        dir.path().join("report.json"),
        Report::of(&open(dir.path()).unwrap()).unwrap(),
    );
    std::fs::write(&path, serde_json::to_vec(&report).unwrap()).unwrap();
    path
}

/// Runs `unsafe-recover --yes`.
fn run(lost: &[u64], dirs: &[&TempDir], reports: Vec<PathBuf>) -> anyhow::Result<bool> {
    let args = RecoverArgs {
        flags: LossArgs {
            lost_stores: lost.to_vec(),
            yes: true,
            ..LossArgs::default()
        },
        reports,
        data_dirs: dirs.iter().map(|dir| dir.path().to_owned()).collect(),
    };
    recover(&mut Output::new(std::io::sink(), false, Form::Escaped), &args, open)
}

fn stored_region(dir: &TempDir) -> Region {
    open(dir.path()).unwrap().facts().unwrap().remove(0).region
}

#[test]
fn a_quarantined_voter_counts_as_lost() {
    for is_elsewhere in [false, true] {
        let [intact, rolled_back] = [1, 2].map(|id| store(id, &[1, 2, 3]));
        quarantine(&rolled_back, 1);
        let done = if is_elsewhere {
            run(&[3], &[&intact], vec![write_report(&rolled_back)])
        } else {
            run(&[3], &[&intact, &rolled_back], Vec::new())
        };
        assert!(done.unwrap());
        assert_eq!(stored_region(&intact).peers.len(), 1, "elsewhere: {is_elsewhere}");
    }
}

/// The region may have moved to store 2 since the disk was copied.
#[test]
fn a_quarantined_replica_is_chosen_only_once_all_stores_are_examined_or_lost() {
    let rolled_back = store(1, &[1, 3, 4]);
    quarantine(&rolled_back, 2);
    let before = stored_region(&rolled_back);
    assert!(!run(&[3, 4], &[&rolled_back], Vec::new()).unwrap());
    assert_eq!(stored_region(&rolled_back), before);

    assert!(run(&[2, 3, 4], &[&rolled_back], Vec::new()).unwrap());
    let recovered = stored_region(&rolled_back);
    assert_eq!(recovered.peers.len(), 1);
    assert!(!QUARANTINE.covers(PeerId(11), region::epoch(&recovered)));
}

#[test]
fn a_report_from_before_a_quarantine_is_out_of_date() {
    let rolled_back = store(1, &[1, 2, 3]);
    let report = write_report(&rolled_back);
    quarantine(&rolled_back, 2);
    let error = run(&[2, 3], &[&rolled_back], vec![report]).unwrap_err().to_string();
    assert!(error.contains("is out of date"), "{error}");
}

#[test]
fn regions_lists_every_store_that_recovery_asks_for() {
    let crashed = store(1, &[1, 2]);
    commit_voter(&crashed, 3);
    let mut printed = Vec::new();
    show::regions(
        &open(crashed.path()).unwrap(),
        &mut Output::new(&mut printed, true, Form::Escaped),
    )
    .unwrap();
    let row: serde_json::Value = serde_json::from_slice(&printed).unwrap();
    assert_eq!((&row["stores"], &row["conf_ver"]), (&json!(["1", "2", "3"]), &json!(4)));

    assert!(run(&[2, 3], &[&crashed], Vec::new()).unwrap());
    assert_eq!(stored_region(&crashed).peers, [peer(1)]);
}
