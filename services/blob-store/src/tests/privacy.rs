//! Other users cannot read a store, and removed blobs can be erased from its files.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn is_on_disk(dir: &Path, bytes: &[u8]) -> bool {
    let mut files = Sizes::new();
    sizes(dir, &mut files);
    let mut contents = files.keys().filter_map(|path| fs::read(path).ok());
    contents.any(|file| file.windows(32).any(|part| part == &bytes[..32]))
}

#[test]
fn a_new_and_an_existing_store_are_closed_to_other_users() {
    let temp = tempfile::tempdir().expect("a folder");
    let dir = temp.path().join("store");
    let mode = |path: &Path| path.metadata().expect("exists").mode() & 0o777;
    let subs = ["files", "tmp", "segments", "journal"].map(|name| dir.join(name));
    let store = open(&dir);
    let key = must_put(&store, b"small");
    assert_eq!([mode(&dir), mode(&dir.join("segments/0"))], [0o700, 0o600]);
    drop(store);
    for path in subs.iter().chain([&dir]) {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("sets the mode");
    }
    assert_eq!(must_read(&open(&dir), &key), b"small");
    assert_eq!(subs.map(|sub| mode(&sub)), [0o700; 4]);
    assert_eq!(mode(&dir), 0o755, "the operator may keep other files there");
}

#[test]
fn removed_and_replaced_blobs_are_erased_and_their_neighbours_stay() {
    let dir = tempfile::tempdir().expect("a folder");
    let [first, replaced, removed, middle, read] = [1, 3, 5, 7, 9].map(|seed| content(seed, 5000));
    let (store, name) = (open(dir.path()), Key::named(&["name"]));
    must_put(&store, &first);
    for version in [&replaced, &removed] {
        store
            .put(name, Content::Named, SpaceId::default(), version)
            .expect("is stored");
    }
    must_put(&store, &middle);
    let key = must_put(&store, &read);
    assert_eq!(store.keys(|other| *other == name), [name]);
    store.remove(&name).expect("removes");
    // A new process knows nothing of the earlier removals.
    drop(store);
    let store = open(dir.path());
    assert!(is_on_disk(dir.path(), &replaced) && is_on_disk(dir.path(), &removed));
    assert!(store.erase_removed().expect("erases"));
    assert!(!is_on_disk(dir.path(), &replaced) && !is_on_disk(dir.path(), &removed));

    let reader = store.get(&key).expect("opens").expect("is there");
    store.remove(&key).expect("removes");
    assert!(!store.erase_removed().expect("skips the segment"));
    assert_eq!(reader.read_all().expect("reads"), read);
    assert!(store.erase_removed().expect("erases") && !is_on_disk(dir.path(), &read));
    drop(store);
    let store = open(dir.path());
    for kept in [first, middle] {
        assert_eq!(must_read(&store, &Key::sha256(&kept)), kept);
    }
}
