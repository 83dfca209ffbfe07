//! Races of a cluster and its copy. Each is a real PD, and both have the same cluster ID.

use std::time::Duration;

use client::Pd;
use proto::etcdserverpb::PutRequest;
use proto::etcdserverpb::request_op::Request as Op;
use tempfile::TempDir;
use test_pd::TestPd;

use super::*;

struct Pair {
    original: Connections,
    copy: Connections,
    directory: Directory,
    _resources: ([TestPd; 2], TempDir),
}

impl Pair {
    /// The original owns the directory, and was then copied.
    async fn new() -> Pair {
        let (pds, dir) = ([TestPd::start().await, TestPd::start().await], tempfile::tempdir().unwrap());
        let connect = async |pd: &TestPd| {
            let pd = Pd::connect(&[pd.address.to_string()], Duration::from_secs(20)).await;
            Connections::new(&pd.unwrap())
        };
        let pair = Pair {
            original: connect(&pds[0]).await,
            copy: connect(&pds[1]).await,
            directory: Directory::open(Location::parse(dir.path().to_str().unwrap()).unwrap()).unwrap(),
            _resources: (pds, dir),
        };
        pair.write(&pair.original).await.unwrap();
        pair.copy_disks().await;
        pair
    }

    async fn copy_disks(&self) {
        let claim = place_of(&self.directory.location);
        let known = marks::of_claim(&self.original, claim).await.unwrap();
        marks::update_claim(&self.copy, claim, |copy| copy.clone_from(&known))
            .await
            .unwrap();
        let now = self.original.timestamp().await.unwrap();
        while self.copy.timestamp().await.unwrap() <= now {}
    }

    /// Returns what a backup would record.
    async fn write(&self, cluster: &Connections) -> Result<(Branch, Ts)> {
        let (owner, ts) = (Owner::open(cluster, &self.directory).await?, cluster.timestamp().await?);
        owner.confirm().await.map(|()| (owner.branch(), ts))
    }

    async fn must_lose(&self, cluster: &Connections, expected: Rival) {
        let error = self.write(cluster).await.unwrap_err();
        assert!(matches!(error, Error::NotOwner { rival, .. } if rival == expected), "{error}");
    }

    async fn claim(&self) -> Takeover {
        claim(&self.original, &self.directory.location).await.unwrap()
    }

    async fn ownership(&self) -> Ownership {
        Ownership::read(&self.directory).await.unwrap()
    }
}

#[tokio::test]
async fn the_slower_copy_stops_and_disputes_the_directory_once() {
    let pair = Pair::new().await;
    let (branch, ts) = pair.write(&pair.original).await.unwrap();
    pair.must_lose(&pair.copy, Rival::Copy).await;
    pair.write(&pair.original).await.unwrap();
    assert!(pair.ownership().await.is_disputed());
    assert_eq!(
        [pair.claim().await, pair.claim().await],
        [Takeover::Exclusive, Takeover::Uncontested]
    );
    pair.must_lose(&pair.copy, Rival::Copy).await;
    let found = pair.ownership().await;
    assert!(!found.is_disputed() && found.has(branch, ts));
}

#[tokio::test]
async fn a_claim_makes_the_writes_of_a_faster_copy_foreign() {
    let pair = Pair::new().await;
    let shared = pair.write(&pair.original).await.unwrap();
    pair.copy_disks().await;
    let of_copy = pair.write(&pair.copy).await.unwrap();
    let running = Owner::open(&pair.copy, &pair.directory).await.unwrap();
    pair.must_lose(&pair.original, Rival::Copy).await;
    assert!(matches!(pair.claim().await, Takeover::Fork(_)));
    assert!(matches!(running.confirm().await, Err(Error::NotOwner { .. })));
    let (own, found) = (pair.write(&pair.original).await.unwrap(), pair.ownership().await);
    assert_eq!(
        [shared, of_copy, own].map(|(branch, ts)| found.has(branch, ts)),
        [true, false, true]
    );
}

#[tokio::test]
async fn a_copy_from_between_the_two_writes_stops_at_the_next_record() {
    let pair = Pair::new().await;
    let owner = Owner::open(&pair.original, &pair.directory).await.unwrap();
    let ticket = owner.ticket(&[]).await.unwrap();
    pair.copy_disks().await;
    owner.redeem(ticket).await.unwrap();
    owner.confirm().await.unwrap();
    pair.must_lose(&pair.copy, Rival::Copy).await;
}

#[tokio::test]
async fn at_most_one_of_two_simultaneous_copies_continues() {
    let pair = Pair::new().await;
    let (original, copy) = tokio::join!(pair.write(&pair.original), pair.write(&pair.copy));
    assert!(original.is_err() || copy.is_err());
    pair.claim().await;
    pair.write(&pair.original).await.unwrap();
    pair.must_lose(&pair.copy, Rival::Copy).await;
}

#[tokio::test]
async fn crashed_and_concurrent_writers_leave_nothing_behind() {
    let pair = Pair::new().await;
    let owner = Owner::open(&pair.original, &pair.directory).await.unwrap();
    owner.ticket(&[]).await.unwrap();
    let writes = (0..DISCARDS_MAX).map(|_| pair.write(&pair.original));
    futures::future::try_join_all(writes).await.unwrap();
    owner.confirm().await.unwrap();
    assert_eq!((pair.ownership().await.records.len(), owner.marks.take().marks.len()), (1, 0));
}

#[tokio::test]
async fn a_moved_cluster_writes_only_after_a_confirmation() {
    let pair = Pair::new().await;
    let moved = Op::RequestPut(PutRequest {
        key: proto::identity::MOVED.into(),
        ..PutRequest::default()
    });
    crate::lease::transact(&pair.copy, None, vec![moved]).await.unwrap();
    pair.must_lose(&pair.copy, Rival::Original).await;
    assert!(!pair.ownership().await.is_disputed());
    marks::confirm_move(&pair.copy).await.unwrap();
    pair.write(&pair.copy).await.unwrap();
}

#[tokio::test]
async fn an_empty_mount_point_is_used_only_after_a_claim() {
    let pair = Pair::new().await;
    let (path, away) = (pair.directory.local_path().unwrap(), tempfile::tempdir().unwrap());
    let [records, hidden] = [&*path, away.path()].map(|path| path.join(ownership::DIRECTORY));
    std::fs::rename(&records, &hidden).unwrap();
    assert!(matches!(pair.write(&pair.original).await, Err(Error::NotMounted { .. })));
    assert_eq!(std::fs::read_dir(&path).unwrap().count(), 0);
    std::fs::rename(&hidden, &records).unwrap();
    pair.write(&pair.original).await.unwrap();

    // The log is a mount of its own.
    mounts::remember_log(&pair.original, &pair.directory).await.unwrap();
    let check_log = async || mounts::check_log(&pair.original, &pair.directory).await;
    assert!(matches!(check_log().await, Err(Error::NotMounted { .. })));
    std::fs::remove_dir_all(&records).unwrap();
    pair.claim().await;
    check_log().await.unwrap();
    pair.write(&pair.original).await.unwrap();
}

#[test]
fn a_recovery_of_pd_does_not_excuse_an_old_copy() {
    let at = |minutes: u64| Ts::compose(minutes * 60_000, 0).0;
    let mark = Mark { ts: at(500), token: 1 };
    for (floor, recovery, expected) in [
        (499, 501, true),
        (0, 501, true),
        (100, 501, false),
        (498, 499, false),
        (0, 0, false),
    ] {
        let known = Marks {
            floor_ts: at(floor),
            marks: Vec::new(),
        };
        assert_eq!(may_be_lost(&mark, &known, at(recovery)), expected, "{floor} {recovery}");
    }
}
