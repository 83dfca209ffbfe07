//! The file `KEYS`, which holds the data keys of a directory under its master key.
//!
//! All data depends on it, so it consists of two equal copies. Numbers are little endian:
//!
//! ```text
//! copy    "FRKEYS01", length (4), the entries as `MasterKey::seal` seals them, CRC-32 of all that (4)
//! entry   ID (4), creation in Unix milliseconds (8), 1 or 0 for plain text (1), key or zeros (32)
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

use base::{WallTime, durable};
use zeroize::Zeroizing;

use crate::cipher::{SECRET_BYTES, Secret};
use crate::key::DataKey;
use crate::{Error, Header, KeyId, MasterKey, MasterKeys, Purpose, Result};

pub const KEYS_FILE: &str = "KEYS";
const NEW_FILE: &str = "KEYS.new";
const MAGIC: &[u8; 8] = b"FRKEYS01";
const ENTRY_BYTES: usize = 4 + 8 + 1 + SECRET_BYTES;

pub struct Found {
    pub master: MasterKey,
    pub keys: Vec<Arc<DataKey>>,
    /// One of the copies is corrupt.
    pub needs_repair: bool,
}

/// Returns `None` if there is no file, which is an error if it `is_required`.
pub fn read(dir: &Path, masters: &MasterKeys, is_required: bool) -> Result<Option<Found>> {
    let path = dir.join(KEYS_FILE);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("read", &path)(error)),
        Err(_) if is_required => return Err(Error::MissingKeys { path }),
        Err(_) => return Ok(None),
    };
    let corrupt = || Error::CorruptKeys { path: path.clone() };
    let copies = [verify(&bytes), verify(&bytes[bytes.len() / 2..])];
    let sealed = copies[0].or(copies[1]).ok_or_else(corrupt)?;
    let master = choose_master(dir, masters, Header::split(sealed).map_err(|_| corrupt())?.0.key)?;
    let plain = Zeroizing::new(master.open(Purpose::Keyring, MAGIC, sealed).map_err(|_| corrupt())?);
    let keys: Option<Vec<_>> = plain.chunks(ENTRY_BYTES).map(decode).collect();
    Ok(Some(Found {
        master: master.clone(),
        keys: keys.filter(|keys| !keys.is_empty()).ok_or_else(corrupt)?,
        needs_repair: copies[0] != copies[1],
    }))
}

/// Replaces the file atomically and durably.
pub fn write(dir: &Path, master: &MasterKey, keys: &[Arc<DataKey>]) -> Result<()> {
    let mut plain = Zeroizing::new(Vec::with_capacity(keys.len() * ENTRY_BYTES));
    for key in keys {
        plain.extend(key.id.0.to_le_bytes());
        plain.extend(key.created.0.to_le_bytes());
        plain.push(key.secret.is_some().into());
        plain.extend_from_slice(key.secret.as_deref().unwrap_or(&[0; SECRET_BYTES]));
    }
    let mut copy = MAGIC.to_vec();
    copy.extend(((plain.len() + MasterKey::OVERHEAD_BYTES) as u32).to_le_bytes());
    master.seal(Purpose::Keyring, MAGIC, &plain, &mut copy);
    copy.extend(crc32fast::hash(&copy).to_le_bytes());

    let (new, path) = (dir.join(NEW_FILE), dir.join(KEYS_FILE));
    let write = |file: &mut File| file.write_all(&copy.repeat(2));
    durable::replace_with(&path, &new, durable::overwriting().mode(0o600), write).map_err(|e| failed("write", &path)(e.source))
}

pub fn delete(dir: &Path) -> Result<()> {
    for path in [NEW_FILE, KEYS_FILE].map(|name| dir.join(name)) {
        match fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("delete", &path)(error)),
            _ => {}
        }
    }
    sync_dir(dir)
}

pub fn sync_dir(dir: &Path) -> Result<()> {
    durable::sync_dir(dir).map_err(failed("sync", dir))
}

/// Returns the sealed part of the copy at the start of `bytes`, if its checksum matches.
fn verify(bytes: &[u8]) -> Option<&[u8]> {
    let (length, rest) = bytes.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (sealed, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let checksum = crc32fast::hash(&bytes[..bytes.len() - rest.len()]);
    rest.starts_with(&checksum.to_le_bytes()).then_some(sealed)
}

fn choose_master<'a>(dir: &Path, masters: &'a MasterKeys, expected: KeyId) -> Result<&'a MasterKey> {
    let dir = dir.to_owned();
    let Some(current) = masters.current()? else {
        return Err(Error::NoMasterKey { dir });
    };
    if current.id() == expected {
        return Ok(current);
    }
    let (previous, found) = (masters.previous()?.filter(|key| key.id() == expected), current.id());
    previous.ok_or(Error::WrongMasterKey { dir, expected, found })
}

fn decode(entry: &[u8]) -> Option<Arc<DataKey>> {
    let (id, rest) = entry.split_first_chunk()?;
    let (created, rest) = rest.split_first_chunk()?;
    let (has_secret, secret) = rest.split_first()?;
    let secret = (*has_secret != 0).then_some(Secret::new(secret.try_into().ok()?));
    let (id, created) = (u32::from_le_bytes(*id), u64::from_le_bytes(*created));
    Some(DataKey::new(KeyId(id), WallTime(created), secret))
}

fn failed(act: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::Io { act, path, source }
}
