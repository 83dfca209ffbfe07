//! [`Keyring`]: the data keys of one directory.
//!
//! The last entry is the *current* key, which seals new data. Plain text is an entry too: it is the current one while encryption
//! is being turned off, and once it is retired, readers reject unencrypted data.
//!
//! Two rules keep data readable across crashes:
//!
//! 1. A key is durable in the file `KEYS` before anything is sealed with it.
//! 2. A key leaves the file only if nothing can start to use it, and after that nothing on disk was found to use it. See
//!    [`Keyring::retire`].

mod file;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use base::WallTime;
use parking_lot::{Mutex, RwLock};

pub use self::file::KEYS_FILE;
use crate::key::DataKey;
use crate::{Cipher, Error, Header, Key, KeyId, KeyReport, MasterKey, MasterKeys, Purpose, Report, Result, Usage, invariants};

/// The data keys of a store or a PD member. Clones share them. The default is a directory without encryption.
#[derive(Clone, Default)]
pub struct Keyring(Option<Arc<Shared>>);

struct Shared {
    dir: PathBuf,
    /// The master key of the file, or `None` once that is deleted. Held during every change, and taken before `keys`.
    master: Mutex<Option<MasterKey>>,
    /// Never empty.
    keys: RwLock<Vec<Arc<DataKey>>>,
}

impl Keyring {
    /// Fails unless [`Keyring::open`] would find the keys that it needs. Changes nothing, and `dir` need not exist.
    ///
    /// `is_encrypted` says whether the data in `dir` has an encrypted format. It keeps a lost file from being replaced.
    pub fn check(dir: &Path, masters: &MasterKeys, is_encrypted: bool) -> Result<()> {
        let found = file::read(dir, masters, is_encrypted)?;
        let is_changing = match found {
            Some(found) => Some(&found.master) != masters.current()?,
            None => masters.config().is_on(),
        };
        if is_changing {
            masters.for_writing().map(drop)
        } else {
            Ok(())
        }
    }

    /// Reads the keys in `dir` to decrypt its data. Changes nothing, so nothing may be written with the result.
    pub fn peek(dir: &Path, masters: &MasterKeys, is_encrypted: bool) -> Result<Keyring> {
        let found = file::read(dir, masters, is_encrypted)?;
        Ok(found.map_or_else(Keyring::default, |found| Keyring::new(dir, found.master, found.keys)))
    }

    /// Opens the keys in `dir` as they are, for tools. The caller must have locked the directory.
    pub fn open_unchanged(dir: &Path, masters: &MasterKeys, is_encrypted: bool) -> Result<Keyring> {
        let Some(found) = file::read(dir, masters, is_encrypted)? else {
            return Ok(Keyring::default());
        };
        // The last process may have stopped between renaming the file and syncing the directory.
        file::sync_dir(dir)?;
        if found.needs_repair {
            let error = file::write(dir, &found.master, &found.keys).err();
            tracing::warn!(dir = %dir.display(), ?error, "one of the two copies in KEYS was corrupt: rewriting it");
        }
        Ok(Keyring::new(dir, found.master, found.keys))
    }

    /// Opens the keys in `dir`, and applies the configuration: turns encryption on or off, or changes the master key.
    pub fn open(dir: &Path, masters: &MasterKeys, is_encrypted: bool, now: WallTime) -> Result<Keyring> {
        let (keyring, encrypts) = (Keyring::open_unchanged(dir, masters, is_encrypted)?, masters.config().is_on());
        if keyring.0.is_none() {
            if !encrypts {
                return Ok(keyring);
            }
            let (master, plain) = (masters.for_writing()?, DataKey::generate(false, now, &[]));
            let keyring = Keyring::new(dir, master.clone(), vec![plain]);
            keyring.add_key(Some(master), true, now)?;
            return Ok(keyring);
        }
        if encrypts == keyring.current().is_plain() {
            keyring.add_key(Some(masters.for_writing()?), encrypts, now)?;
        }
        match keyring.maybe_change_master(masters, now) {
            // A node that cannot start could not free any space.
            Err(Error::Io { source, .. }) if matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                tracing::warn!(dir = %dir.display(), "disk is full: keeping the previous master key until there is free space");
            }
            outcome => outcome.map(drop)?,
        }
        Ok(keyring)
    }

    /// The key for new data.
    pub fn current(&self) -> Key {
        Key(self.0.as_ref().and_then(|shared| shared.keys.read().last().cloned()))
    }

    /// Changes whenever the current key does, and never returns to an earlier value, not even that of plain text.
    pub fn epoch(&self) -> KeyId {
        self.current().0.map_or(KeyId::PLAIN, |key| key.id)
    }

    /// The IDs of all keys, oldest first, with [`KeyId::PLAIN`] if plain text is permitted.
    pub fn ids(&self) -> Vec<KeyId> {
        match &self.0 {
            Some(shared) => shared.keys.read().iter().map(|key| key.usage_id()).collect(),
            None => vec![KeyId::PLAIN],
        }
    }

    /// Returns true if the directory can contain encrypted data.
    pub fn has_secrets(&self) -> bool {
        (self.0.as_ref()).is_some_and(|shared| shared.keys.read().iter().any(|key| key.secret.is_some()))
    }

    /// Returns the key that data with this ID was written with. Call it with [`KeyId::PLAIN`] before using unencrypted data.
    pub fn get(&self, id: KeyId) -> Result<Key> {
        let found = match &self.0 {
            Some(shared) => shared.keys.read().iter().rfind(|key| key.usage_id() == id).cloned(),
            None if id == KeyId::PLAIN => return Ok(Key::default()),
            None => None,
        };
        match found {
            Some(key) => Ok(Key(Some(key))),
            None if id == KeyId::PLAIN => Err(Error::NotSealed),
            None => Err(Error::UnknownKey(id)),
        }
    }

    /// Returns the cipher of a file that stores `header`.
    pub fn open_file(&self, header: Header, purpose: Purpose) -> Result<Cipher> {
        let key = self.get(header.key)?.0;
        key.and_then(|key| key.reading_cipher(header, purpose)).ok_or(Error::Forged)
    }

    /// Returns the plain text of a record from [`Key::seal`].
    pub fn open_record(&self, purpose: Purpose, context: &[u8], record: &[u8]) -> Result<Vec<u8>> {
        let (header, rest) = Header::split(record)?;
        let key = self.get(header.key)?.0.ok_or(Error::Forged)?;
        key.open(header, purpose, context, rest)
    }

    /// Starts a new data key. Does nothing unless data is being encrypted.
    pub fn rotate(&self, now: WallTime) -> Result<()> {
        if self.current().is_plain() {
            return Ok(());
        }
        self.add_key(None, true, now)
    }

    /// Starts a new data key if the current one has reached the age `period`.
    pub fn maybe_rotate(&self, period: Duration, now: WallTime) -> Result<()> {
        // A key from the future was created under a wrong clock, and would otherwise never rotate.
        let age = self.current().0.map_or(0, |key| now.0.abs_diff(key.created.0));
        if Duration::from_millis(age) < period {
            return Ok(());
        }
        self.rotate(now)
    }

    /// Changes to the master key of `masters` if that differs, and returns whether it did. The data key changes too, because
    /// the old master key and an old copy of `KEYS` reveal the existing ones.
    pub fn maybe_change_master(&self, masters: &MasterKeys, now: WallTime) -> Result<bool> {
        let encrypts = !self.current().is_plain();
        if encrypts != masters.config().is_on() {
            return Err(Error::NeedsRestart);
        }
        let Some(master) = self.master() else { return Ok(false) };
        if masters.current()? == Some(&master) {
            return Ok(false);
        }
        self.add_key(Some(masters.for_writing()?), encrypts, now).map(|()| true)
    }

    /// Removes the keys that are no longer needed.
    ///
    /// `usage` must report all data in the directory. It is called only after the candidates are known: keys that are not
    /// current and have no handle, so that no more data can be written with them. `sync` must make the deletion of all data
    /// durable that `usage` did not report.
    pub fn retire<E: From<Error>>(
        &self,
        usage: impl FnOnce() -> std::result::Result<Usage, E>,
        sync: impl FnOnce() -> std::result::Result<(), E>,
    ) -> std::result::Result<(), E> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let master = shared.master.lock();
        let Some(master) = master.as_ref() else { return Ok(()) };
        let mut unused: Vec<_> = {
            let keys = shared.keys.read();
            let idle = keys[..keys.len() - 1].iter().filter(|key| Arc::strong_count(key) == 1);
            idle.map(|key| (key.id, key.usage_id())).collect()
        };
        if unused.is_empty() {
            return Ok(());
        }
        let (usage, current) = (usage()?, self.current().id());
        // An older entry for plain text is redundant while the current one permits it.
        unused.retain(|(_, id)| usage.bytes(*id).is_none() || *id == current);
        if unused.is_empty() {
            return Ok(());
        }
        sync()?;
        let mut keys = shared.keys.read().clone();
        keys.retain(|key| unused.iter().all(|(id, _)| *id != key.id));
        invariants::check_keys_retired(&shared.keys.read(), &keys, &usage);
        file::write(&shared.dir, master, &keys)?;
        *shared.keys.write() = keys;
        for (_, key) in unused.into_iter().filter(|(_, id)| *id != current) {
            tracing::info!(dir = %shared.dir.display(), %key, "retired a data key");
        }
        Ok(())
    }

    /// Deletes the file `KEYS` if it has no secret left. The data must have returned to its unencrypted format durably.
    pub fn maybe_delete(&self) -> Result<()> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let mut master = shared.master.lock();
        if master.is_some() && !self.has_secrets() {
            file::delete(&shared.dir)?;
            *master = None;
            tracing::info!(dir = %shared.dir.display(), "all data is decrypted: the master key is no longer needed");
        }
        Ok(())
    }

    pub fn report(&self, usage: &Usage) -> Report {
        let plain = || vec![DataKey::new(KeyId::PLAIN, WallTime(0), None)];
        let mut keys = self.0.as_ref().map_or_else(plain, |shared| shared.keys.read().clone());
        if let Some(last_plain) = keys.iter().rfind(|key| key.secret.is_none()).map(|key| key.id) {
            keys.retain(|key| key.secret.is_some() || key.id == last_plain);
        }
        let report = |key: &Arc<DataKey>| KeyReport {
            id: key.secret.as_ref().map(|_| key.id.to_string()),
            created_ms: key.secret.as_ref().map(|_| key.created.0),
            bytes: usage.bytes(key.usage_id()).unwrap_or(0),
        };
        Report {
            master_id: self.master().map(|master| master.id().to_string()),
            keys: keys.iter().map(report).collect(),
        }
    }

    /// Returns true if the directory has a file `KEYS`.
    pub fn exists(&self) -> bool {
        self.master().is_some()
    }

    fn new(dir: &Path, master: MasterKey, keys: Vec<Arc<DataKey>>) -> Keyring {
        Keyring(Some(Arc::new(Shared {
            dir: dir.to_owned(),
            master: Mutex::new(Some(master)),
            keys: RwLock::new(keys),
        })))
    }

    fn master(&self) -> Option<MasterKey> {
        self.0.as_ref()?.master.lock().clone()
    }

    /// Adds a current key. After an error the file has either the old or the new list, and both contain every key in use.
    fn add_key(&self, new_master: Option<&MasterKey>, encrypts: bool, now: WallTime) -> Result<()> {
        let Some(shared) = &self.0 else { return Ok(()) };
        let mut held = shared.master.lock();
        let Some(master) = held.as_ref().map(|old| new_master.unwrap_or(old).clone()) else {
            return Ok(());
        };
        let mut keys = shared.keys.read().clone();
        let key = DataKey::generate(encrypts, now, &keys);
        keys.push(key.clone());
        invariants::check_key_added(&shared.keys.read(), &keys);
        file::write(&shared.dir, &master, &keys)?;
        tracing::info!(dir = %shared.dir.display(), key = %key.usage_id(), master_key = %master.id(), "new data key");
        (*held, *shared.keys.write()) = (Some(master), keys);
        Ok(())
    }
}

impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Keyring").field(&self.ids()).finish()
    }
}
