use std::fs;

use tempfile::TempDir;

use super::*;
use crate::{EncryptionConfig, KeySource};

const NOW: WallTime = WallTime(1_000_000);

fn masters(byte: u8) -> MasterKeys {
    MasterKeys::of(MasterKey::from_bytes(&[byte; 32]).unwrap())
}

fn create() -> (TempDir, Keyring) {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::open(dir.path(), &masters(1), false, NOW).unwrap();
    (dir, keyring)
}

fn seal(keyring: &Keyring) -> Vec<u8> {
    keyring.current().seal(Purpose::Wal, b"at", &[b"sec", b"ret"]).unwrap()
}

fn assert_opens(keyring: &Keyring, record: &[u8]) {
    assert_eq!(keyring.open_record(Purpose::Wal, b"at", record).unwrap(), b"secret");
}

fn retire(keyring: &Keyring, used: &[KeyId]) {
    let mut usage = Usage::default();
    used.iter().for_each(|key| usage.add(*key, 0));
    keyring.retire(|| Ok::<_, Error>(usage), || Ok(())).unwrap();
}

#[test]
fn without_a_master_key_nothing_is_written_or_sealed() {
    let dir = tempfile::tempdir().unwrap();
    let keyring = Keyring::open(dir.path(), &MasterKeys::new(&EncryptionConfig::default()), false, NOW).unwrap();
    keyring.rotate(NOW).unwrap();
    assert!(keyring.current().seal(Purpose::Wal, b"", &[b"x"]).is_none() && keyring.get(KeyId::PLAIN).is_ok());
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn a_wrong_or_absent_key_and_a_lost_file_are_distinct_and_change_nothing() {
    let (dir, _) = create();
    let (path, none) = (dir.path().join(KEYS_FILE), MasterKeys::new(&EncryptionConfig::default()));
    let open = |masters: &MasterKeys| Keyring::open(dir.path(), masters, true, NOW).unwrap_err();
    let before = fs::read(&path).unwrap();
    assert!(matches!(open(&masters(2)), Error::WrongMasterKey { .. }));
    assert!(matches!(open(&none), Error::NoMasterKey { .. }));
    assert_eq!(fs::read(&path).unwrap(), before);
    fs::write(&path, &before[..20]).unwrap();
    assert!(matches!(open(&masters(1)), Error::CorruptKeys { .. }));
    fs::remove_file(&path).unwrap();
    assert!(matches!(open(&masters(1)), Error::MissingKeys { .. }));
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

#[test]
fn any_corrupt_byte_is_survived_and_repaired() {
    let (dir, keyring) = create();
    let (record, path) = (seal(&keyring), dir.path().join(KEYS_FILE));
    let intact = fs::read(&path).unwrap();
    for at in 0..intact.len() {
        let mut bytes = intact.clone();
        bytes[at] ^= 0x10;
        fs::write(&path, bytes).unwrap();
        assert!(file::read(dir.path(), &masters(1), true).unwrap().unwrap().needs_repair);
    }
    assert_opens(&Keyring::open(dir.path(), &masters(1), true, NOW).unwrap(), &record);
    assert!(!file::read(dir.path(), &masters(1), true).unwrap().unwrap().needs_repair);
}

#[test]
fn the_master_key_changes_online_or_at_a_start() {
    let (dir, keyring) = create();
    let (record, first) = (seal(&keyring), keyring.epoch());
    assert!(!keyring.maybe_change_master(&masters(1), NOW).unwrap());
    assert!(keyring.maybe_change_master(&masters(2), NOW).unwrap());
    assert_ne!(keyring.epoch(), first);
    assert!(Keyring::check(dir.path(), &masters(1), true).is_err());
    let off = keyring.maybe_change_master(&masters(2).encrypting(false), NOW);
    assert!(matches!(off, Err(Error::NeedsRestart)));

    let echo = |byte: u8| KeySource::Command {
        command: vec!["echo".into(), hex::encode([byte; 32])],
    };
    let config = EncryptionConfig {
        previous_master_key: echo(2),
        ..EncryptionConfig::with_master_key(echo(3))
    };
    // A full disk postpones the change. Only Linux has this device.
    if cfg!(target_os = "linux") {
        std::os::unix::fs::symlink("/dev/full", dir.path().join("KEYS.new")).unwrap();
        assert_opens(
            &Keyring::open(dir.path(), &MasterKeys::new(&config), true, NOW).unwrap(),
            &record,
        );
        assert!(Keyring::check(dir.path(), &masters(3), true).is_err());
        assert!(!dir.path().join("KEYS.new").exists());
    }
    Keyring::open(dir.path(), &MasterKeys::new(&config), true, NOW).unwrap();
    assert_opens(&Keyring::open(dir.path(), &masters(3), true, NOW).unwrap(), &record);
}

#[test]
fn a_key_that_cannot_be_stored_is_not_used() {
    let (dir, keyring) = create();
    let before = keyring.ids();
    fs::create_dir(dir.path().join("KEYS.new")).unwrap();
    assert!(keyring.rotate(NOW).is_err() && keyring.maybe_change_master(&masters(2), NOW).is_err());
    assert_eq!(keyring.ids(), before);
    assert_eq!(Keyring::open(dir.path(), &masters(1), true, NOW).unwrap().ids(), before);
}

#[test]
fn data_keys_rotate_by_age() {
    let (_dir, keyring) = create();
    for (now, keys) in [(NOW.0 + 999, 2), (NOW.0 + 1000, 3), (NOW.0 + 1999, 3), (0, 4)] {
        keyring.maybe_rotate(Duration::from_secs(1), WallTime(now)).unwrap();
        assert_eq!(keyring.ids().len(), keys);
    }
}

#[test]
fn only_keys_without_data_and_handles_are_retired() {
    let (dir, keyring) = create();
    let (record, handle) = (seal(&keyring), keyring.current());
    let old = handle.id();
    keyring.rotate(NOW).unwrap();
    retire(&keyring, &[]);
    assert_eq!(keyring.ids(), [old, keyring.epoch()]);
    assert!(matches!(keyring.get(KeyId::PLAIN), Err(Error::NotSealed)));
    drop(handle);
    retire(&keyring, &[old]);
    assert_opens(&keyring, &record);
    retire(&keyring, &[]);
    let reopened = Keyring::open(dir.path(), &masters(1), true, NOW).unwrap();
    assert_eq!(reopened.ids(), [keyring.epoch()]);
    let opened = reopened.open_record(Purpose::Wal, b"at", &record);
    assert!(matches!(opened, Err(Error::UnknownKey(id)) if id == old));
}

#[test]
fn turning_encryption_off_ends_with_the_file_deleted() {
    let (dir, keyring) = create();
    let (record, old) = (seal(&keyring), keyring.epoch());
    let keyring = Keyring::open(dir.path(), &masters(1).encrypting(false), true, NOW).unwrap();
    assert!(keyring.current().is_plain());
    assert_eq!(keyring.report(&Usage::default()).keys.len(), 2);
    retire(&keyring, &[old, KeyId::PLAIN]);
    keyring.maybe_delete().unwrap();
    assert_opens(&Keyring::open_unchanged(dir.path(), &masters(1), true).unwrap(), &record);
    retire(&keyring, &[KeyId::PLAIN]);
    keyring.maybe_delete().unwrap();
    assert_eq!(fs::read_dir(&dir).unwrap().count(), 0);
}

/// Pins the formats of the file and of a record.
#[test]
fn golden() {
    let dir = tempfile::tempdir().unwrap();
    let copy = hex::decode(concat!(
        "46524b4559533031510000000911d63902020202020202020202020202020202c00bf21ca46883961cc4fa6e42773f45de93",
        "e8fa25ba889d331240cdbeb218acad35beac7a978a78661f28b65574e4cd49a3a2c02ffec11449d0ae7805bf860f53"
    ));
    fs::write(dir.path().join(KEYS_FILE), copy.unwrap().repeat(2)).unwrap();
    let keyring = Keyring::open(dir.path(), &masters(1), true, NOW).unwrap();
    assert_eq!(keyring.ids(), [KeyId(7)]);
    let record = "0700000004040404040404040404040404040404050000006d22073eb718233e13c52ab4775c208401321be27732";
    assert_opens(&keyring, &hex::decode(record).unwrap());
}
