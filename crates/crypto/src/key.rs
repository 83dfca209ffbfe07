//! [`Key`]: a data key, and the format of records.
//!
//! A record is a [`Header`], its position (4, little endian), the cipher text and the tag.

use std::fmt;
use std::sync::Arc;

use base::WallTime;
use parking_lot::Mutex;

use crate::cipher::{Secret, random, random_secret};
use crate::invariants::UnusedPositions;
use crate::{Cipher, Error, Header, KeyId, Purpose, Result, TAG_BYTES};

/// What [`Key::seal`] adds to the plain text.
const RECORD_OVERHEAD_BYTES: usize = Header::BYTES + 4 + TAG_BYTES;

/// A handle to a data key, or to the absence of one, with which data stays plain.
///
/// A keyring does not retire a key while a handle to it exists. A writer therefore keeps the handle until the [`Usage`] of its
/// component includes the data.
///
/// [`Usage`]: crate::Usage
#[derive(Clone, Default)]
pub struct Key(pub(crate) Option<Arc<DataKey>>);

/// An entry of a keyring.
pub(crate) struct DataKey {
    pub id: KeyId,
    pub created: WallTime,
    /// `None` in the entry that permits plain text.
    pub secret: Option<Secret>,
    /// The cipher for new records of each purpose, and its next position.
    writing: Mutex<Vec<(Purpose, Arc<Cipher>, u32)>>,
    /// The cipher of the record that was opened last.
    reading: Mutex<Option<(Purpose, Arc<Cipher>)>>,
}

impl Key {
    /// [`KeyId::PLAIN`] if data stays plain.
    pub fn id(&self) -> KeyId {
        self.0.as_ref().map_or(KeyId::PLAIN, |key| key.usage_id())
    }

    pub fn is_plain(&self) -> bool {
        self.id() == KeyId::PLAIN
    }

    /// Returns the cipher for a new file, unless data stays plain. The file must store its [header](Cipher::header).
    pub fn new_file(&self, purpose: Purpose) -> Option<Cipher> {
        let secret = self.0.as_ref()?.secret.as_ref()?;
        Some(Cipher::derive(secret, Header::with_new_salt(self.id()), purpose))
    }

    /// Returns a record with the concatenation of `parts`, unless data stays plain.
    pub fn seal(&self, purpose: Purpose, context: &[u8], parts: &[&[u8]]) -> Option<Vec<u8>> {
        self.seal_after(&[], purpose, context, parts)
    }

    /// As [`Key::seal`], but the result starts with `prefix`.
    pub fn seal_after(&self, prefix: &[u8], purpose: Purpose, context: &[u8], parts: &[&[u8]]) -> Option<Vec<u8>> {
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        let (cipher, position) = self.0.as_ref()?.next_position(purpose, bytes)?;
        let mut record = Vec::with_capacity(prefix.len() + bytes + RECORD_OVERHEAD_BYTES);
        record.extend_from_slice(prefix);
        record.extend(cipher.header().to_bytes());
        record.extend(position.to_le_bytes());
        let start = record.len();
        parts.iter().for_each(|part| record.extend_from_slice(part));
        cipher.seal_claimed(position.into(), context, &mut record, start);
        Some(record)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

impl DataKey {
    pub fn new(id: KeyId, created: WallTime, secret: Option<Secret>) -> Arc<DataKey> {
        Arc::new(DataKey {
            id,
            created,
            secret,
            writing: Mutex::default(),
            reading: Mutex::default(),
        })
    }

    /// Creates an entry whose ID differs from those of `others`.
    pub fn generate(encrypts: bool, now: WallTime, others: &[Arc<DataKey>]) -> Arc<DataKey> {
        loop {
            let id = KeyId(u32::from_le_bytes(random()));
            if id != KeyId::PLAIN && others.iter().all(|other| other.id != id) {
                return DataKey::new(id, now, encrypts.then(random_secret));
            }
        }
    }

    /// The ID under which its data is counted.
    pub fn usage_id(&self) -> KeyId {
        if self.secret.is_some() { self.id } else { KeyId::PLAIN }
    }

    /// Returns the cipher of stored data. It must not seal.
    pub fn reading_cipher(&self, header: Header, purpose: Purpose) -> Option<Cipher> {
        let mut cipher = Cipher::derive(self.secret.as_ref()?, header, purpose);
        cipher.unused = UnusedPositions::none();
        Some(cipher)
    }

    /// `rest` is the record without its `header`.
    pub fn open(&self, header: Header, purpose: Purpose, context: &[u8], rest: &[u8]) -> Result<Vec<u8>> {
        let (position, sealed) = rest.split_first_chunk().ok_or(Error::Forged)?;
        let cached = self.reading.lock().clone();
        let cipher = match cached.filter(|(of, cipher)| (*of, cipher.header()) == (purpose, header)) {
            Some((_, cipher)) => cipher,
            None => {
                let cipher = Arc::new(self.reading_cipher(header, purpose).ok_or(Error::Forged)?);
                *self.reading.lock() = Some((purpose, cipher.clone()));
                cipher
            }
        };
        cipher.open(u32::from_le_bytes(*position).into(), context, sealed)
    }

    /// Positions advance with the size of the records, so a cipher seals at most 4 GiB. They exist only in memory: each process
    /// starts with a new salt.
    fn next_position(&self, purpose: Purpose, bytes: usize) -> Option<(Arc<Cipher>, u32)> {
        let secret = self.secret.as_ref()?;
        let step = u32::try_from(bytes + TAG_BYTES).unwrap_or(u32::MAX);
        let mut writing = self.writing.lock();
        if let Some((_, cipher, next)) = writing.iter_mut().find(|(of, ..)| *of == purpose)
            && let Some(end) = next.checked_add(step)
        {
            cipher.unused.claim((*next).into());
            return Some((cipher.clone(), std::mem::replace(next, end)));
        }
        let cipher = Arc::new(Cipher::derive(secret, Header::with_new_salt(self.id), purpose));
        cipher.unused.claim(0);
        writing.retain(|(of, ..)| *of != purpose);
        writing.push((purpose, cipher.clone(), step));
        Some((cipher, 0))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_salt_and_a_position_never_repeat() {
        let key = DataKey::generate(true, WallTime(0), &[]);
        let restarted = DataKey::new(key.id, key.created, key.secret.clone());
        let mut seen = BTreeSet::new();
        for key in [key, restarted] {
            for bytes in [0, 0, 1, 1 << 30, usize::MAX / 2, 0, 3 << 30, 3 << 30, 0] {
                for purpose in [Purpose::Wal, Purpose::RaftLog] {
                    let (cipher, position) = key.next_position(purpose, bytes).unwrap();
                    assert!(seen.insert((cipher.header().to_bytes(), position)));
                }
            }
        }
    }
}
