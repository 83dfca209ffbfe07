//! Files that are deleted behind the store's back, and emptying a store.

use super::*;

fn delete_contents(dir: &Path, names: &[&str]) {
    names
        .iter()
        .for_each(|name| fs::remove_dir_all(dir.join(name)).expect("deletes"));
}

#[test]
fn an_upload_replaces_a_blob_whose_file_was_deleted() {
    for deleted in [&["files", "segments"][..], &["files", "segments", "tmp", "journal"]] {
        let dir = tempfile::tempdir().expect("a directory");
        let store = open(dir.path());
        let expected = fill(&store, 0..12);
        delete_contents(dir.path(), deleted);
        assert_eq!(fill(&store, 0..12), expected);
        assert_contains(&store, &expected);
        store.collect().expect("collects");
        drop(store);
        assert_contains(&open(dir.path()), &expected);
    }
}

/// A client does not upload a blob that is reported as present.
#[test]
fn a_deleted_or_truncated_blob_is_not_renewed() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let keys = [1000, 300_000].map(|len| must_put(&store, &content(3, len)));
    delete_contents(dir.path(), &["segments"]);
    let mut files = Sizes::new();
    sizes(&dir.path().join("files"), &mut files);
    files.keys().for_each(|path| fs::write(path, b"short").expect("truncates"));
    for key in keys {
        assert_eq!(store.renew(&key).expect("looks"), None);
        assert_eq!(store.peek(&key), Presence::Absent);
    }
}

#[test]
fn a_deleted_segment_is_a_miss_after_a_restart() {
    let dir = tempfile::tempdir().expect("a directory");
    let key = must_put(&open(dir.path()), b"small");
    let store = open(dir.path());
    delete_contents(dir.path(), &["segments"]);
    assert!(store.get(&key).expect("looks").is_none());
}

#[test]
fn clear_frees_the_disk_and_keeps_open_blobs_readable() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    let blobs = fill(&store, 0..40);
    let (key, bytes) = blobs.first_key_value().expect("there are blobs");
    let reader = store.get(key).expect("reads").expect("exists");
    assert_eq!(store.clear().expect("clears"), blobs.len() as u64);
    assert_eq!(&reader.read_all().expect("reads"), bytes);
    assert!(on_disk(dir.path()) < 64 << 10, "{} bytes are left", on_disk(dir.path()));
    let later = fill(&store, 100..105);
    drop(store);
    let store = open(dir.path());
    assert_eq!(store.stats().blobs, later.len() as u64);
    assert_contains(&store, &later);
}

#[test]
fn a_store_that_cannot_create_files_is_not_writable() {
    let dir = tempfile::tempdir().expect("a directory");
    let store = open(dir.path());
    store.check_writable().expect("is healthy");
    delete_contents(dir.path(), &["tmp"]);
    fs::write(dir.path().join("tmp"), b"not a directory").expect("writes");
    store.inner().update_health(true);
    assert!(matches!(store.check_writable(), Err(Error::Io { .. })));
    fs::remove_file(dir.path().join("tmp")).expect("deletes");
    wait_until(|| store.check_writable().is_ok());
}
