//! The encryption of a member's files. Each frame's payload is a sealed record, whose tag also covers the frame's number.

use std::borrow::Cow;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use crypto::{Header, Key, KeyId, Keyring, Purpose, Usage};

use super::{Error, FORMAT};
use crate::raft::log::frame::{self, FRAME_HEAD_BYTES, HEAD_BYTES, LOG_MAGIC, SNAPSHOT_MAGIC};

/// Format 2 with sealed payloads.
pub const SEALED_FORMAT: u32 = 3;
/// Format 5 with a sealed payload.
pub const SEALED_SNAPSHOT_FORMAT: u32 = 6;

/// Opens the payloads of one file.
pub struct Opener<'a> {
    pub path: &'a Path,
    purpose: Purpose,
    /// `None` if the file is plain.
    keyring: Option<&'a Keyring>,
}

impl<'a> Opener<'a> {
    /// `format` is `None` if the file does not exist. Fails if it is plain and the keyring does not permit that.
    pub fn new(path: &'a Path, format: Option<u32>, purpose: Purpose, keyring: &'a Keyring) -> Result<Opener<'a>, Error> {
        if format.is_some_and(|format| !is_sealed(format)) {
            keyring.get(KeyId::PLAIN).map_err(key_error(path))?;
        }
        let keyring = format.is_some_and(is_sealed).then_some(keyring);
        Ok(Opener { path, purpose, keyring })
    }

    /// Returns the payload's key and its plain text.
    pub fn open<'p>(&self, number: u64, payload: &'p [u8]) -> Result<(KeyId, Cow<'p, [u8]>), Error> {
        let Some(keyring) = self.keyring else {
            return Ok((KeyId::PLAIN, payload.into()));
        };
        let (header, _) = Header::split(payload).map_err(key_error(self.path))?;
        let plain = keyring.open_record(self.purpose, &number.to_le_bytes(), payload);
        Ok((header.key, plain.map_err(key_error(self.path))?.into()))
    }
}

/// Returns true if a member's directory has an encrypted file.
pub fn is_encrypted(dir: &Path) -> bool {
    !key_usage(dir).is_only(KeyId::PLAIN)
}

/// The keys of the files in a member's directory, as far as they are readable. This is for reports.
pub fn key_usage(dir: &Path) -> Usage {
    let mut usage = Usage::default();
    for (name, magic) in [("log", LOG_MAGIC), ("snapshot", SNAPSHOT_MAGIC)] {
        if let Some((key, bytes)) = key_and_size(&dir.join(name), magic) {
            usage.add(key, bytes);
        }
    }
    usage
}

pub fn format(key: &Key) -> u32 {
    if key.is_plain() { FORMAT } else { SEALED_FORMAT }
}

pub fn frame(key: &Key, purpose: Purpose, number: u64, payload: &[u8]) -> Vec<u8> {
    let sealed = key.seal(purpose, &number.to_le_bytes(), &[payload]);
    frame::frame(number, sealed.as_deref().unwrap_or(payload))
}

pub fn key_error(path: &Path) -> impl Fn(crypto::Error) -> Error {
    move |source| Error::Key {
        path: path.display().to_string(),
        source,
    }
}

fn is_sealed(format: u32) -> bool {
    matches!(format, SEALED_FORMAT | SEALED_SNAPSHOT_FORMAT)
}

/// All frames of a file have the key of the first.
fn key_and_size(path: &Path, magic: &[u8; 8]) -> Option<(KeyId, u64)> {
    const PAYLOAD_AT: usize = HEAD_BYTES + FRAME_HEAD_BYTES;
    let (file, mut start) = (File::open(path).ok()?, Vec::new());
    (&file)
        .take((PAYLOAD_AT + Header::BYTES) as u64)
        .read_to_end(&mut start)
        .ok()?;
    let key = match frame::format_of(path, &start, magic).ok()? {
        format if is_sealed(format) => Header::split(start.get(PAYLOAD_AT..)?).ok()?.0.key,
        _ => KeyId::PLAIN,
    };
    Some((key, file.metadata().ok()?.len()))
}
