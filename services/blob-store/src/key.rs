//! Blob keys: 32 bytes that are either the digest of the content or derived from a name.

use std::fmt;

use ring::digest::{Context, Digest, SHA256};

/// Separates names from digests, so that no content hashes to the key of a name.
const NAMED: &str = "ferrite blob-store 2026 key of a name";

/// The key of a blob.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key(pub [u8; 32]);

/// How a key relates to the content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    /// The key is the content's SHA-256. If that does not match, BLAKE3 is tried, because Bazel does not name its digest function
    /// over HTTP.
    Sha256,
    /// The key is the content's BLAKE3.
    Blake3,
    /// The key is derived from a name, and a later upload replaces the content.
    Named,
}

impl Key {
    /// Derives a key from the parts of a name. Different parts give different keys, even if their concatenations are equal.
    pub fn named(parts: &[&str]) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key(NAMED);
        for part in parts {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part.as_bytes());
        }
        Key(*hasher.finalize().as_bytes())
    }

    /// Parses 64 lowercase hexadecimal digits, which is what all clients send.
    pub fn from_hex(text: &str) -> Option<Key> {
        let mut key = [0; 32];
        hex::decode_to_slice(text, &mut key).ok()?;
        (!text.bytes().any(|digit| digit.is_ascii_uppercase())).then_some(Key(key))
    }

    /// Returns the SHA-256 of `bytes`.
    pub fn sha256(bytes: &[u8]) -> Key {
        Key::from_digest(ring::digest::digest(&SHA256, bytes))
    }

    fn from_digest(digest: Digest) -> Key {
        Key(digest.as_ref().try_into().expect("a SHA-256 digest has 32 bytes"))
    }

    /// Returns the BLAKE3 of `bytes`.
    pub fn blake3(bytes: &[u8]) -> Key {
        Key(*blake3::hash(bytes).as_bytes())
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Each read of a large blob formats its file name. Formatting byte by byte costs 2.5% of sending 1 MiB.
        let mut digits = [0; 64];
        hex::encode_to_slice(self.0, &mut digits).expect("each byte has two digits");
        f.write_str(std::str::from_utf8(&digits).expect("digits are ASCII"))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Hashes content incrementally.
pub(crate) enum Hasher {
    /// `ring` uses AVX on processors without SHA instructions, where the `sha2` crate has only scalar code.
    Sha256(Box<Context>),
    Blake3(Box<blake3::Hasher>),
    Named,
}

impl Hasher {
    pub(crate) fn new(content: Content) -> Hasher {
        match content {
            Content::Sha256 => Hasher::Sha256(Box::new(Context::new(&SHA256))),
            Content::Blake3 => Hasher::Blake3(Box::default()),
            Content::Named => Hasher::Named,
        }
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        match self {
            Hasher::Sha256(hasher) => hasher.update(bytes),
            Hasher::Blake3(hasher) => drop(hasher.update(bytes)),
            Hasher::Named => {}
        }
    }

    /// Returns the digest of the content, or `None` for a named blob.
    pub(crate) fn finish(self) -> Option<Key> {
        match self {
            Hasher::Sha256(hasher) => Some(Key::from_digest(hasher.finish())),
            Hasher::Blake3(hasher) => Some(Key(*hasher.finalize().as_bytes())),
            Hasher::Named => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_round_trips_and_invalid_text_is_rejected() {
        let key = Key::sha256(b"x");
        assert_eq!(Key::from_hex(&key.to_string()), Some(key));
        for text in ["", "00", &"0".repeat(63), &"G".repeat(64), &"A".repeat(64), &"é".repeat(32)] {
            assert_eq!(Key::from_hex(text), None, "{text}");
        }
    }

    #[test]
    fn names_and_digests_are_kept_apart() {
        assert_ne!(Key::named(&["ab", "c"]), Key::named(&["a", "bc"]));
        let joined = [&2u64.to_le_bytes()[..], b"ab"].concat();
        assert_ne!(Key::named(&["ab"]), Key::blake3(&joined));
    }
}
