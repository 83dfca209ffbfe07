//! Tests of the queue and its log.

use super::*;

fn id(number: u8) -> Id<'static> {
    Id {
        key: Key([number; 32]),
        content: if number.is_multiple_of(2) {
            Content::Named
        } else {
            Content::Sha256
        },
        instance: if number.is_multiple_of(2) { "ci/main" } else { "" },
    }
}

fn keys(queue: &Queue) -> Vec<u8> {
    queue.waiting.iter().map(|job| job.id.key.0[0]).collect()
}

#[test]
fn reopen_restores_only_unsent_blobs() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("tiers/a.queue");
    let open = |location: &str, max| Queue::open(&path, location, max);
    let mut queue = open("here", 100);
    (1..=6).for_each(|number| assert!(queue.push(id(number), Terms::default())));
    assert!(!queue.push(id(3), Terms::default()), "once");
    let (first, second) = (queue.take().expect("one"), queue.take().expect("another"));
    // Blob 1 changes while it is sent, blob 2 fails, and blob 5 is purged.
    assert!(queue.push(id(1), Terms::default()));
    queue.done(&first);
    assert!(queue.requeue(second));
    queue.cancel(id(5));
    assert_eq!(keys(&open("here", 100)), [2, 3, 4, 6, 1]);
    assert_eq!(keys(&open("here", 2)), [2, 3]);
    assert!(keys(&open("elsewhere", 100)).is_empty());
}

#[test]
fn a_blob_is_dropped_only_if_the_tier_accepts_others() {
    let mut queue = Queue::default();
    queue.push(id(1), Terms::default());
    let fail = |queue: &mut Queue| {
        let job = queue.take().expect("is still queued");
        queue.finish(job, Sent::TierFailed)
    };
    assert!((0..1000).all(|_| !fail(&mut queue)), "an outage drops nothing");
    for rejections in 1..=REJECTIONS_MAX {
        queue.count_success();
        assert_eq!(fail(&mut queue), rejections == REJECTIONS_MAX);
    }
    assert_eq!(queue.len(), 0);
}

#[test]
fn the_log_is_written_again_after_a_failure() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    fs::create_dir(path.with_extension("new")).expect("is in the way");
    let mut queue = Queue::open(&path, "here", 100);
    queue.push(id(1), Terms::default());
    fs::remove_dir(path.with_extension("new")).expect("removes");
    queue.repair_log();
    queue.push(id(2), Terms::default());
    assert_eq!(keys(&Queue::open(&path, "here", 100)), [1, 2]);
}

#[test]
fn purged_instance_is_not_restored() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    let mut queue = Queue::open(&path, "here", 100);
    (1..=6).for_each(|number| assert!(queue.push(id(number), Terms::default())));
    queue.cancel_instance("ci/main");
    assert_eq!(keys(&Queue::open(&path, "here", 100)), [1, 3, 5]);
}

#[test]
fn truncated_log_yields_complete_records() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    let mut queue = Queue::open(&path, "here", 100);
    (1..=3).for_each(|number| assert!(queue.push(id(number), Terms::default())));
    let whole = fs::read(&path).expect("reads");
    for cut in 0..whole.len() {
        fs::write(&path, &whole[..cut]).expect("writes");
        let found = read(&path, "here").unwrap_or_default().len();
        assert!(found <= 3 && (cut < whole.len() - 1 || found == 2), "{found} of {cut} bytes");
        // A corrupt byte must not produce extra entries.
        let mut corrupt = whole.clone();
        corrupt[cut] ^= 1;
        fs::write(&path, corrupt).expect("writes");
        assert!(read(&path, "here").unwrap_or_default().len() <= 2, "byte {cut}");
    }
}

#[test]
fn the_log_stays_short() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    let mut queue = Queue::open(&path, "here", 100);
    assert!(queue.push(id(9), Terms::default()));
    for _ in 0..2 * OBSOLETE_MAX {
        assert!(queue.push(id(1), Terms::default()));
        queue.cancel(id(1));
    }
    assert!(queue.push(id(2), Terms::default()));
    let len = fs::metadata(&path).expect("is there").len() as usize;
    assert!(len < (OBSOLETE_MAX + 10) * (FIXED_LEN + 8), "{len} bytes");
    assert_eq!(keys(&Queue::open(&path, "here", 100)), [9, 2]);
}

fn terms(received_ms: u64, conflict: Conflict) -> Terms {
    Terms { received_ms, conflict }
}

#[test]
fn terms_are_merged_and_survive_restarts() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    let mut queue = Queue::open(&path, "here", 100);
    queue.push(id(2), terms(5, Conflict::Yield));
    // A copy from a farther tier does not weaken an upload, and a renewal does not make one older.
    queue.push(id(4), terms(6, Conflict::Replace));
    queue.push(id(4), terms(7, Conflict::Keep));
    queue.push(id(5), terms(8, Conflict::Replace));
    queue.push(id(5), Terms::default());
    let expected = [
        terms(5, Conflict::Yield),
        terms(7, Conflict::Replace),
        terms(8, Conflict::Replace),
    ];
    // The first restart reads the appended records, and the second one the rewritten log.
    for _ in 0..2 {
        let mut queue = Queue::open(&path, "here", 100);
        assert_eq!(expected.map(|_| queue.take().expect("is restored").terms), expected);
    }
}

#[test]
fn a_log_without_terms_is_restored() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("a.queue");
    fs::write(&path, [encode(LOCATION, location_id("here")), encode(ADDED, id(2))].concat()).expect("writes");
    let job = Queue::open(&path, "here", 100).take().expect("is restored");
    assert_eq!((job.id.as_id(), job.terms), (id(2), Terms::default()));
}
