//! BR's client-side encryption: AES-CTR over a whole file, with a 128-bit big-endian counter that starts at the file's IV.

use aes::cipher::consts::U16;
use aes::cipher::{BlockCipherEncrypt, KeyInit};
use aes::{Aes128, Aes192, Aes256, Block};
use bytes::Bytes;
use proto::backup::CipherInfo;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::error::Defect;
use crate::{Error, Result};

pub const IV_BYTES: usize = 16;
const PLAINTEXT: i32 = 1;
/// Each `CipherInfo.cipher_type` of AES, with the size of its key.
const AES_METHODS: [(i32, usize); 3] = [(2, 16), (3, 24), (4, 32)];
/// The CPU encrypts several blocks in parallel.
const BLOCKS_AT_ONCE: usize = 64;

/// An AES key of 128, 192 or 256 bits. It has no `Debug`, so that it cannot be logged.
#[derive(Clone)]
pub struct EncryptionKey {
    method: i32,
    bytes: Bytes,
}

impl EncryptionKey {
    /// Reads a key in hexadecimal, as BR's key file has it. The length selects the method. Blocks.
    pub fn load(source: &crypto::KeySource) -> crypto::Result<EncryptionKey> {
        let bytes = Bytes::copy_from_slice(&source.read(&AES_METHODS.map(|(_, len)| len))?);
        let found = AES_METHODS.into_iter().find(|(_, len)| *len == bytes.len());
        let (method, _) = found.expect("it has one of the requested sizes");
        Ok(EncryptionKey { method, bytes })
    }

    /// The key as one for Ferrite's format, which requires 256 bits.
    pub fn to_master_key(&self) -> Option<crypto::MasterKey> {
        crypto::MasterKey::from_bytes(&self.bytes)
    }

    /// Returns `None` for a request without encryption.
    pub fn from_wire(cipher: Option<&CipherInfo>) -> Result<Option<EncryptionKey>> {
        let Some(cipher) = cipher.filter(|cipher| cipher.cipher_type > PLAINTEXT) else {
            return Ok(None);
        };
        match AES_METHODS.into_iter().find(|(method, _)| *method == cipher.cipher_type) {
            Some((method, len)) if len == cipher.cipher_key.len() => Ok(Some(EncryptionKey {
                method,
                bytes: cipher.cipher_key.clone(),
            })),
            Some(_) => Err(Error::Key("its length does not match the encryption method")),
            None => Err(Error::Unsupported("an encryption method other than AES-CTR")),
        }
    }

    pub(super) fn to_wire(&self) -> CipherInfo {
        CipherInfo {
            cipher_type: self.method,
            cipher_key: self.bytes.clone(),
        }
    }

    /// Encrypts a file, and returns its random IV.
    pub(super) fn encrypt(&self, content: &mut [u8]) -> Bytes {
        let iv = rand::make_rng::<StdRng>().random::<u128>();
        self.apply(iv, content);
        Bytes::copy_from_slice(&iv.to_be_bytes())
    }

    fn apply(&self, iv: u128, content: &mut [u8]) {
        match self.bytes.len() {
            16 => xor_keystream::<Aes128>(&self.bytes, iv, content),
            24 => xor_keystream::<Aes192>(&self.bytes, iv, content),
            _ => xor_keystream::<Aes256>(&self.bytes, iv, content),
        }
    }
}

/// A file without an IV is not encrypted: TiKV before 5.3 ignores BR's key. A wrong key yields garbage, not an error.
pub fn decrypt(key: Option<&EncryptionKey>, iv: &[u8], content: Bytes) -> Result<Bytes, Defect> {
    let Some(key) = key.filter(|_| !iv.is_empty()) else {
        return Ok(content);
    };
    let iv = <[u8; IV_BYTES]>::try_from(iv).map_err(|_| Defect::Corrupt("its IV does not have 16 bytes"))?;
    let mut content = Vec::from(content);
    key.apply(u128::from_be_bytes(iv), &mut content);
    Ok(content.into())
}

fn xor_keystream<C: KeyInit + BlockCipherEncrypt<BlockSize = U16>>(key: &[u8], mut counter: u128, content: &mut [u8]) {
    let cipher = C::new_from_slice(key).expect("the constructors check the length");
    let mut keystream = [Block::default(); BLOCKS_AT_ONCE];
    for chunk in content.chunks_mut(BLOCKS_AT_ONCE * IV_BYTES) {
        for block in &mut keystream {
            *block = Block::from(counter.to_be_bytes());
            counter = counter.wrapping_add(1);
        }
        cipher.encrypt_blocks(&mut keystream);
        for (bytes, block) in chunk.chunks_mut(IV_BYTES).zip(&keystream) {
            bytes.iter_mut().zip(block.iter()).for_each(|(byte, mask)| *byte ^= mask);
        }
    }
}
