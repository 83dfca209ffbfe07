//! What all files in Ferrite's format share: a magic number, the format version, and a trailing checksum.
//!
//! An encrypted file has an envelope of its own, whose body is the whole sealed file.

use crc_fast::CrcAlgorithm::Crc64Xz;

use crypto::{MasterKey, Purpose};
use prost::Message;
use proto::ferrite_backup::Manifest;

use crate::error::Defect;

const MAGIC: &[u8; 8] = b"FRBACKUP";
const VERSION: u32 = 1;
/// A manifest with sections.
const VERSION_WITH_SECTIONS: u32 = 2;
/// The version of the outer envelope. The bit is apart from the versions of the inner file, which can then advance.
const ENCRYPTED: u32 = 1 << 8;
/// What [`encrypt`] adds to a file.
pub const ENCRYPTION_BYTES: u64 = (MAGIC.len() + 4 + MasterKey::OVERHEAD_BYTES + 8) as u64;

/// Starts a file. The caller appends the body and calls [`seal`].
pub fn begin() -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes()].concat()
}

/// Returns the whole file of a finished or an unfinished manifest.
pub fn of_manifest(manifest: &Manifest) -> Vec<u8> {
    let version = if manifest.sections.is_empty() {
        VERSION
    } else {
        VERSION_WITH_SECTIONS
    };
    let mut file = [&MAGIC[..], &version.to_le_bytes()].concat();
    manifest.encode(&mut file).expect("a vector grows");
    seal(&mut file);
    file
}

/// Appends the checksum and returns it.
pub fn seal(file: &mut Vec<u8>) -> u64 {
    let checksum = crc_fast::checksum(Crc64Xz, file);
    file.extend_from_slice(&checksum.to_le_bytes());
    checksum
}

pub fn has_header(file: &[u8]) -> bool {
    file.starts_with(MAGIC)
}

/// Verifies a file, and returns its body and checksum.
pub fn open(file: &[u8]) -> Result<(&[u8], u64), Defect> {
    match verify(file)? {
        (VERSION | VERSION_WITH_SECTIONS, body, checksum) => Ok((body, checksum)),
        (other, ..) => Err(Defect::Version(other)),
    }
}

/// The result decrypts only under the same `name`.
pub fn encrypt(key: &MasterKey, name: &str, file: &[u8]) -> Vec<u8> {
    let mut encrypted = Vec::with_capacity(file.len() + ENCRYPTION_BYTES as usize);
    encrypted.extend(MAGIC.iter().chain(&ENCRYPTED.to_le_bytes()));
    key.seal(Purpose::Backup, name.as_bytes(), file, &mut encrypted);
    seal(&mut encrypted);
    encrypted
}

/// Returns the inner file, or `None` if `file` is to be used as it is. With a key, a file in this format must be encrypted.
pub fn decrypt(key: Option<&MasterKey>, name: &str, file: &[u8]) -> Result<Option<Vec<u8>>, Defect> {
    let claims_encryption = file
        .get(MAGIC.len()..)
        .is_some_and(|rest| rest.starts_with(&ENCRYPTED.to_le_bytes()));
    if !has_header(file) || (key.is_none() && !claims_encryption) {
        return Ok(None);
    }
    let (ENCRYPTED, body, _) = verify(file)? else {
        return Err(Defect::NotEncrypted);
    };
    match key.ok_or(Defect::NeedsKey)?.open(Purpose::Backup, name.as_bytes(), body) {
        Ok(inner) => Ok(Some(inner)),
        Err(crypto::Error::UnknownKey(expected)) => Err(Defect::WrongKey(expected)),
        Err(_) => Err(Defect::Corrupt("authentication failed")),
    }
}

/// Returns the version, the body and the checksum.
fn verify(file: &[u8]) -> Result<(u32, &[u8], u64), Defect> {
    let (content, checksum) = file.split_last_chunk().ok_or(Defect::Corrupt("it is too short"))?;
    let checksum = u64::from_le_bytes(*checksum);
    let Some((version, body)) = content.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk) else {
        return Err(Defect::Corrupt("it has no backup header"));
    };
    if crc_fast::checksum(Crc64Xz, content) != checksum {
        return Err(Defect::Corrupt("checksum mismatch"));
    }
    Ok((u32::from_le_bytes(*version), body, checksum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_flipped_bit_and_truncation_is_detected() {
        let mut file = [begin(), b"body".to_vec()].concat();
        let checksum = seal(&mut file);
        assert_eq!(open(&file), Ok((&b"body"[..], checksum)));
        for bit in 0..8 * file.len() {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(open(&flipped), Err(Defect::Corrupt(_))));
            assert!(matches!(open(&file[..bit / 8]), Err(Defect::Corrupt(_))));
        }
    }

    #[test]
    fn a_wrong_key_differs_from_corruption_and_forgery() {
        let [key, other] = [1, 2].map(|byte| MasterKey::from_bytes(&[byte; 32]).unwrap());
        let mut plain = [begin(), b"body".to_vec()].concat();
        seal(&mut plain);
        let file = encrypt(&key, "a", &plain);
        assert_eq!(file.len() as u64, plain.len() as u64 + ENCRYPTION_BYTES);
        assert_eq!(decrypt(Some(&key), "a", &file), Ok(Some(plain.clone())));
        assert_eq!(decrypt(Some(&other), "a", &file), Err(Defect::WrongKey(key.id())));
        assert_eq!(decrypt(None, "a", &file), Err(Defect::NeedsKey));
        assert_eq!(decrypt(Some(&key), "a", &plain), Err(Defect::NotEncrypted));
        assert_eq!(decrypt(Some(&key), "b", &file), Err(Defect::Corrupt("authentication failed")));
        for at in MAGIC.len()..file.len() {
            let mut flipped = file.clone();
            flipped[at] ^= 1;
            assert_eq!(decrypt(Some(&key), "a", &flipped), Err(Defect::Corrupt("checksum mismatch")));
        }
    }

    #[test]
    fn a_newer_version_is_named() {
        let mut newer = b"FRBACKUP\x03\0\0\0".to_vec();
        seal(&mut newer);
        assert_eq!(open(&newer), Err(Defect::Version(3)));
    }
}
