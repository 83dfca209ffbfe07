//! What all files in Ferrite's format share: a magic number, the format version, and a trailing checksum.

use crc_fast::CrcAlgorithm::Crc64Xz;

use crate::error::Defect;

const MAGIC: &[u8; 8] = b"FRBACKUP";
const VERSION: u32 = 1;

/// Starts a file. The caller appends the body and calls [`seal`].
pub fn begin() -> Vec<u8> {
    [&MAGIC[..], &VERSION.to_le_bytes()].concat()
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
    let (content, checksum) = file.split_last_chunk().ok_or(Defect::Corrupt("it is too short"))?;
    let checksum = u64::from_le_bytes(*checksum);
    let Some((version, body)) = content.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk) else {
        return Err(Defect::Corrupt("it has no backup header"));
    };
    if crc_fast::checksum(Crc64Xz, content) != checksum {
        return Err(Defect::Corrupt("checksum mismatch"));
    }
    match u32::from_le_bytes(*version) {
        VERSION => Ok((body, checksum)),
        other => Err(Defect::Version(other)),
    }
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
    fn a_newer_version_is_named() {
        let mut newer = b"FRBACKUP\x02\0\0\0".to_vec();
        seal(&mut newer);
        assert_eq!(open(&newer), Err(Defect::Version(2)));
    }
}
