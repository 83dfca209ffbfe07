//! The encryption of an SST's blocks.
//!
//! A block is sealed after its compression, at the position of its offset. Its header stays readable, and has the checksum of
//! the sealed body. The cipher's header is in an unencrypted block of its own, the section `seal`.

use std::sync::Arc;

use crypto::{Cipher, Header, Key, KeyId, Keyring, Purpose};

/// The cipher of one file. The default is none.
#[derive(Clone, Default)]
pub struct Seal {
    pub cipher: Option<Arc<Cipher>>,
    /// Keeps the key from being retired while the file is written or open.
    key: Key,
}

impl Seal {
    pub fn for_new_file(keyring: &Keyring) -> Seal {
        let key = keyring.current();
        let cipher = key.new_file(Purpose::Sst).map(Arc::new);
        Seal { cipher, key }
    }

    /// `header` is `None` if the file is not encrypted.
    pub fn open(keyring: &Keyring, header: Option<Header>) -> crypto::Result<Seal> {
        let key = keyring.get(header.map_or(KeyId::PLAIN, |header| header.key))?;
        let cipher = header.map(|header| keyring.open_file(header, Purpose::Sst).map(Arc::new));
        Ok(Seal {
            cipher: cipher.transpose()?,
            key,
        })
    }

    pub fn key_id(&self) -> KeyId {
        self.key.id()
    }
}

/// The fields of a block's header that the tag covers: the type and the uncompressed size.
pub fn context(kind: u8, uncompressed_bytes: u32) -> [u8; 5] {
    let [a, b, c, d] = uncompressed_bytes.to_le_bytes();
    [kind, a, b, c, d]
}
