//! [`Cipher`]: AES-256-GCM under a key that is derived from a secret and a random salt.

use std::fmt;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, Tag, UnboundKey};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};
use zeroize::Zeroizing;

use crate::invariants::UnusedPositions;
use crate::{Error, Result};

/// The authentication tag that follows each sealed unit.
pub const TAG_BYTES: usize = 16;
pub(crate) const SECRET_BYTES: usize = 32;
const SALT_BYTES: usize = 16;

/// Key material, which is overwritten when it is dropped.
pub(crate) type Secret = Zeroizing<[u8; SECRET_BYTES]>;

/// Names a key without revealing it. It is random for a data key, and a fingerprint for a master key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyId(pub u32);

impl KeyId {
    /// Stands for data that is not encrypted.
    pub const PLAIN: KeyId = KeyId(0);
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            KeyId::PLAIN => f.write_str("plaintext"),
            KeyId(id) => write!(f, "{id:08x}"),
        }
    }
}

/// The kind of data that is sealed. Data of one kind does not open as another. The numbers are part of the formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    Keyring = 1,
    Sst = 2,
    Wal = 3,
    Manifest = 4,
    RaftLog = 5,
    Snapshot = 6,
    Staged = 7,
    PdLog = 8,
    PdSnapshot = 9,
    Backup = 10,
}

/// What a reader needs to derive a [`Cipher`] again. It is not secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub key: KeyId,
    salt: [u8; SALT_BYTES],
}

impl Header {
    pub const BYTES: usize = 4 + SALT_BYTES;

    /// Returns the header at the start of `bytes`, and the rest.
    pub fn split(bytes: &[u8]) -> Result<(Header, &[u8])> {
        let (key, rest) = bytes.split_first_chunk().ok_or(Error::Forged)?;
        let (salt, rest) = rest.split_first_chunk().ok_or(Error::Forged)?;
        let key = KeyId(u32::from_le_bytes(*key));
        Ok((Header { key, salt: *salt }, rest))
    }

    pub fn to_bytes(self) -> [u8; Header::BYTES] {
        let mut bytes = [0; Header::BYTES];
        bytes[..4].copy_from_slice(&self.key.0.to_le_bytes());
        bytes[4..].copy_from_slice(&self.salt);
        bytes
    }

    pub(crate) fn with_new_salt(key: KeyId) -> Header {
        Header { key, salt: random() }
    }
}

/// Seals and opens units of data, each at a position of its own.
pub struct Cipher {
    header: Header,
    key: LessSafeKey,
    pub(crate) unused: UnusedPositions,
}

impl Cipher {
    pub(crate) fn derive(secret: &Secret, header: Header, purpose: Purpose) -> Cipher {
        let extracted = Salt::new(HKDF_SHA256, &header.salt).extract(&**secret);
        let info: [&[u8]; 2] = [b"ferrite cipher 1", &[purpose as u8]];
        let expanded = extracted.expand(&info, &AES_256_GCM).expect("HKDF yields 32 bytes");
        let key = LessSafeKey::new(UnboundKey::from(expanded));
        let unused = UnusedPositions::all();
        Cipher { header, key, unused }
    }

    pub fn header(&self) -> Header {
        self.header
    }

    /// Encrypts `buffer[start..]` in place, and appends the tag, which also covers `context`.
    ///
    /// The `position` is the nonce. Sealing twice at the same one would reveal both plain texts, so this panics unless the
    /// cipher is that of a new file and its positions ascend.
    pub fn seal(&self, position: u64, context: &[u8], buffer: &mut Vec<u8>, start: usize) {
        self.unused.claim(position);
        self.seal_claimed(position, context, buffer, start);
    }

    /// As [`Cipher::seal`], for concurrent writers, which claim their positions in order and then seal in any order.
    pub(crate) fn seal_claimed(&self, position: u64, context: &[u8], buffer: &mut Vec<u8>, start: usize) {
        let tag = (self.key).seal_in_place_separate_tag(nonce(position), Aad::from(context), &mut buffer[start..]);
        buffer.extend_from_slice(tag.expect("a unit is far below GCM's limit of 64 GiB").as_ref());
    }

    /// Returns the plain text of a unit that was sealed with the same `position` and `context`.
    pub fn open(&self, position: u64, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>> {
        let (body, tag) = sealed.split_last_chunk::<TAG_BYTES>().ok_or(Error::Forged)?;
        let mut plain = body.to_vec();
        (self.key)
            .open_in_place_separate_tag(nonce(position), Aad::from(context), Tag::from(*tag), &mut plain, 0..)
            .map_err(|_| Error::Forged)?;
        Ok(plain)
    }
}

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cipher").field(&self.header.key).finish()
    }
}

fn nonce(position: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&position.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}

pub(crate) fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    fill_random(&mut bytes);
    bytes
}

pub(crate) fn random_secret() -> Secret {
    let mut secret = Secret::default();
    fill_random(&mut *secret);
    secret
}

fn fill_random(bytes: &mut [u8]) {
    SystemRandom::new().fill(bytes).expect("the system has a random source");
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cipher(secret: u8, salt: u8, purpose: Purpose) -> Cipher {
        let (key, salt) = (KeyId(7), [salt; SALT_BYTES]);
        Cipher::derive(&Secret::new([secret; SECRET_BYTES]), Header { key, salt }, purpose)
    }

    fn sealed() -> Vec<u8> {
        let mut buffer = b"plain text".to_vec();
        cipher(1, 2, Purpose::Sst).seal(3, b"context", &mut buffer, 0);
        buffer
    }

    /// The expected bytes come from OpenSSL's HKDF and AES-GCM.
    #[test]
    fn golden() {
        assert_eq!(hex::encode(sealed()), "f550e9f43f5fc7213d7d52ef35656f551878e11d7f510ebf0201");
    }

    #[test]
    fn every_input_is_authenticated() {
        let (right, sealed) = (cipher(1, 2, Purpose::Sst), sealed());
        assert_eq!(right.open(3, b"context", &sealed).unwrap(), b"plain text");
        for other in [(9, 2, Purpose::Sst), (1, 9, Purpose::Sst), (1, 2, Purpose::Wal)] {
            assert!(cipher(other.0, other.1, other.2).open(3, b"context", &sealed).is_err());
        }
        assert!(right.open(4, b"context", &sealed).is_err() && right.open(3, b"other", &sealed).is_err());
        for bit in 0..8 * sealed.len() {
            let mut flipped = sealed.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(right.open(3, b"context", &flipped), Err(Error::Forged)));
            assert!(matches!(right.open(3, b"context", &sealed[..bit / 8]), Err(Error::Forged)));
        }
    }
}
