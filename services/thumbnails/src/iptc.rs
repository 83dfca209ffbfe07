//! IPTC records (captions, bylines, copyright; IPTC-IIM 4.2), which JPEG stores as a resource in a Photoshop segment. The other
//! resources (thumbnails, paths, print settings) describe the unprocessed source, so they are dropped.

use crate::bytes::Reader;

/// The signature of the segment.
pub const SEGMENT: &[u8] = b"Photoshop 3.0\0";
const RESOURCE: &[u8] = b"8BIM";
const IPTC: u16 = 0x0404;

/// Finds the IPTC records in a segment whose signature was removed.
pub fn records(segment: &[u8]) -> Option<&[u8]> {
    let mut reader = Reader::new(segment);
    loop {
        if reader.take(4)? != RESOURCE {
            return None;
        }
        let id = reader.u16()?;
        // The length-prefixed name and the data are each padded to an even length.
        let name = usize::from(reader.u8()?);
        reader.take(name | 1)?;
        let len = reader.u32()? as usize;
        let data = reader.take(len)?;
        if id == IPTC {
            return Some(data);
        }
        reader.take(len & 1)?;
    }
}

/// Builds the content of a segment that holds `records`, without the signature.
pub fn segment(records: &[u8]) -> Vec<u8> {
    let mut out = RESOURCE.to_vec();
    out.extend(IPTC.to_be_bytes());
    out.extend([0; 2]);
    out.extend((records.len() as u32).to_be_bytes());
    out.extend_from_slice(records);
    out.extend(vec![0; records.len() & 1]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_are_found_after_other_resources() {
        for text in [&b"\x1c\x02\x74\0\x02me"[..], b"\x1c\x02\x74\0\x01x", b""] {
            assert_eq!(records(&segment(text)), Some(text));
            for name in [&b"\0\0"[..], b"\x01a", b"\x02ab\0"] {
                let mut other = [b"8BIM\x04\x0c", name, b"\0\0\0\x03odd\0"].concat();
                other.extend(segment(text));
                assert_eq!(records(&other), Some(text), "behind a thumbnail");
            }
        }
        assert_eq!(records(b"8BIM\x04\x0c\0\0\0\0\0\0"), None);
        assert_eq!(records(b"8BIX\x04\x04\0\0\0\0\0\0"), None);
    }

    #[test]
    fn truncated_or_corrupt_input_does_not_panic() {
        let valid = [
            b"8BIM\x04\x0c\x02ab\0\0\0\0\x03odd\0".to_vec(),
            segment(b"\x1c\x02\x74\0\x02me"),
        ]
        .concat();
        for at in 0..valid.len() {
            let _any = records(&valid[..at]);
            for byte in 0..=255 {
                let mut wrong = valid.clone();
                wrong[at] = byte;
                let _any = records(&wrong);
            }
        }
    }
}
