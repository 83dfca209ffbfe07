//! The log with a keyring.

use base::WallTime;
use crypto::{KEYS_FILE, MasterKey, MasterKeys};

use super::*;

pub fn open(dir: &Path, encrypts: bool) -> Result<FileLog, Error> {
    let masters = MasterKeys::of(MasterKey::from_bytes(&[1; 32]).unwrap()).encrypting(encrypts);
    let keyring = Keyring::open(dir, &masters, is_encrypted(dir), WallTime(0)).unwrap();
    FileLog::open_with(dir, ME, keyring)
}

fn has_plain_text(dir: &Path) -> bool {
    let bytes = ["log", "snapshot"].map(|name| fs::read(dir.join(name)).unwrap()).concat();
    bytes.windows(4).any(|window| window == b"pd-1") && bytes.windows(8).any(|window| window == 2u64.to_be_bytes())
}

#[test]
fn encryption_turns_on_rotates_and_turns_off() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path();
    must_begin(dir).write(&write(&[(2, 2)])).unwrap();
    assert!(has_plain_text(dir) && !is_encrypted(dir));

    let mut log = open(dir, true).unwrap();
    for index in 3..6 {
        log.write(&write(&[(index, 2)])).unwrap();
        assert_eq!(log.keyring().ids(), [log.keyring().epoch()]);
        assert!(key_usage(dir).is_only(log.keyring().epoch()) && !has_plain_text(dir));
        log.keyring().rotate(WallTime(0)).unwrap();
    }
    drop(log);
    assert!(matches!(open_error(dir), Error::Key { .. }));

    open(dir, false).unwrap().write(&write(&[(6, 2)])).unwrap();
    assert!(has_plain_text(dir) && !dir.join(KEYS_FILE).exists());
    assert_eq!(indexes(&must_open(dir)), [(2, 2), (3, 2), (4, 2), (5, 2), (6, 2)]);
}

#[test]
fn a_torn_write_corruption_and_forgery_differ() {
    let temp = tempfile::tempdir().unwrap();
    let (dir, path) = (temp.path(), temp.path().join("log"));
    let mut log = open(dir, true).unwrap();
    log.begin(Stored::founding(ME, vec![founder()])).unwrap();
    log.write(&write(&[(2, 2)])).unwrap();
    let last_at = length(dir);
    log.write(&write(&[(3, 2)])).unwrap();
    drop(log);
    let intact = fs::read(&path).unwrap();
    for end in [last_at + 1, last_at + 30, intact.len() - 1] {
        fs::write(&path, &intact[..end]).unwrap();
        assert_eq!(indexes(&open(dir, true).unwrap()), [(2, 2)]);
    }
    for at in 0..intact.len() {
        let mut flipped = intact.clone();
        flipped[at] ^= 1;
        fs::write(&path, flipped).unwrap();
        assert!(matches!(open(dir, true), Err(Error::Corrupt { .. })), "byte {at}");
    }
    let mut payload = frame::read_frame(&intact[last_at..]).unwrap().1.to_vec();
    payload[30] ^= 1;
    fs::write(&path, [&intact[..last_at], &frame::frame(3, &payload)].concat()).unwrap();
    let error = open(dir, true).unwrap_err();
    assert!(base::log::chain(&error).to_string().contains("authentication failed"));
}

#[test]
fn snapshots_of_all_formats_are_read() {
    for (encrypts, written, older) in [(false, 5, 2), (false, 5, 4), (true, 6, 3)] {
        let temp = tempfile::tempdir().unwrap();
        let (dir, stored) = (temp.path(), Stored::founding(ME, vec![founder()]));
        open(dir, encrypts).unwrap().begin(stored.clone()).unwrap();
        let snapshot = fs::read(dir.join("snapshot")).unwrap();
        assert_eq!(snapshot[8], written);
        for format in [written.into(), older] {
            let head = frame::head(SNAPSHOT_MAGIC, format);
            fs::write(dir.join("snapshot"), [&head, &snapshot[head.len()..]].concat()).unwrap();
            assert_eq!(key_usage(dir).is_only(KeyId::PLAIN), !encrypts);
            assert_eq!(*open(dir, encrypts).unwrap().stored(), stored);
        }
    }
}
