//! Encrypted engines. The keyring is in the engine's directory, so every test that opens it through [`disk`] finds it.

use std::path::Path;

use base::WallTime;
use crypto::{Keyring, MasterKey, MasterKeys};
use engine::disk::Disk;
use engine::{Cf, Engine};

/// Rotations alternate between two master keys.
pub fn masters(number: u64) -> MasterKeys {
    MasterKeys::of(MasterKey::from_bytes(&[number as u8 % 2; 32]).unwrap())
}

/// Turns encryption on for the engine in `dir`, which need not exist yet.
pub fn encrypt(dir: &Path) {
    std::fs::create_dir_all(dir).unwrap();
    Keyring::open(dir, &masters(0), false, WallTime(0)).unwrap();
    std::fs::File::open(dir.join("..")).unwrap().sync_all().unwrap();
}

/// Returns a disk with the keyring of `dir`, if it has one.
pub fn disk(dir: &Path) -> Disk {
    let open = |number| Keyring::open_unchanged(dir, &masters(number), false);
    Disk::with_keyring(dir, open(0).or_else(|_| open(1)).unwrap())
}

/// Does what a store does in the background.
pub fn retire(engine: &dyn Engine, keyring: &Keyring) {
    engine.reseal().unwrap();
    let sync = || engine.sync().map(Ok).unwrap();
    keyring.retire(|| Ok::<_, crypto::Error>(engine.key_usage()), sync).unwrap();
}

/// Runs `write`, which never returns. If the engine is encrypted, another thread rotates and retires its keys without a pause.
pub fn while_rotating(engine: &dyn Engine, keyring: &Keyring, write: impl FnOnce()) {
    std::thread::scope(|scope| {
        if keyring.exists() {
            // The test must notice a failure of the other thread.
            std::panic::set_hook(Box::new(|_| std::process::exit(1)));
            scope.spawn(|| {
                for round in 0.. {
                    keyring.maybe_change_master(&masters(round), WallTime(0)).unwrap();
                    engine.compact_range(Cf::ALL[round as usize % 4], b"", b"").unwrap();
                    retire(engine, keyring);
                }
            });
        }
        write();
    });
}
