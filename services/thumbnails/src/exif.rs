//! Reads and writes the few EXIF and TIFF tags that the service uses, mainly orientation, artist and copyright.

use std::collections::BTreeMap;

const ORIENTATION: u16 = 0x0112;
const ARTIST: u16 = 0x013b;
const COPYRIGHT: u16 = 0x8298;
/// The tags for description, camera make, camera model, software and date.
const TEXTS: [u16; 5] = [0x010e, 0x010f, 0x0110, 0x0131, 0x0132];
/// The TIFF tag of the XMP packet.
pub const XMP: u16 = 700;
/// The TIFF tag of the IPTC records.
pub const IPTC: u16 = 33_723;
/// The limit on entries read from one directory.
const ENTRIES_MAX: u32 = 512;
/// The length of the longest text value that is kept.
const TEXT_MAX: usize = 4096;
const ASCII: u16 = 2;
const SHORT: u16 = 3;
const LONG: u16 = 4;
const LONG8: u16 = 16;
const BYTE: u16 = 1;
const UNDEFINED: u16 = 7;

/// A TIFF structure, which is also the format of EXIF.
#[derive(Clone, Copy)]
struct Tiff<'a> {
    bytes: &'a [u8],
    is_little: bool,
    /// The size of offsets and counts: 4, or 8 in BigTIFF.
    word: usize,
}

struct Entry {
    tag: u16,
    kind: u16,
    count: u32,
    /// The offset of the field that holds the value or a pointer to it.
    value_at: usize,
}

impl<'a> Tiff<'a> {
    fn new(bytes: &'a [u8]) -> Option<Tiff<'a>> {
        let (is_little, word) = match bytes.get(..4)? {
            b"II*\0" => (true, 4),
            b"MM\0*" => (false, 4),
            b"II+\0" => (true, 8),
            b"MM\0+" => (false, 8),
            _ => return None,
        };
        Some(Tiff { bytes, is_little, word })
    }

    fn u16(&self, at: usize) -> Option<u16> {
        self.uint(at, 2).map(|number| number as u16)
    }

    /// Reads an unsigned number of `len` bytes, which must fit in 32 bits.
    fn uint(&self, at: usize, len: usize) -> Option<u32> {
        let bytes = self.bytes.get(at..at.checked_add(len)?)?.iter();
        let push = |number: u64, byte: &u8| number << 8 | u64::from(*byte);
        u32::try_from(if self.is_little {
            bytes.rfold(0, push)
        } else {
            bytes.fold(0, push)
        })
        .ok()
    }

    /// The offset of the first entry of the first directory, and the number of entries.
    fn directory(&self) -> Option<(usize, u32)> {
        let start = self.uint(self.word, self.word)? as usize;
        let len = if self.word == 8 { 8 } else { 2 };
        Some((start + len, self.uint(start, len)?))
    }

    /// Returns the entries of the first directory.
    fn entries(self) -> impl Iterator<Item = Entry> + use<'a> {
        let (start, count) = self.directory().unwrap_or_default();
        (0..count.min(ENTRIES_MAX) as usize).map_while(move |number| {
            let at = start + number * (4 + 2 * self.word);
            Some(Entry {
                tag: self.u16(at)?,
                kind: self.u16(at + 2)?,
                count: self.uint(at + 4, self.word)?,
                value_at: at + 4 + self.word,
            })
        })
    }

    /// The offset of an entry's values, and the size of each.
    fn locate(&self, entry: &Entry) -> Option<(usize, usize)> {
        let size = match entry.kind {
            BYTE | ASCII | UNDEFINED => 1,
            SHORT => 2,
            LONG => 4,
            LONG8 => 8,
            _ => return None,
        };
        if entry.count as usize * size <= self.word {
            Some((entry.value_at, size))
        } else {
            Some((self.uint(entry.value_at, self.word)? as usize, size))
        }
    }

    fn value(&self, entry: &Entry) -> Option<&'a [u8]> {
        let (at, size) = self.locate(entry)?;
        self.bytes.get(at..at + entry.count as usize * size)
    }

    fn text(&self, entry: &Entry) -> Option<Vec<u8>> {
        let text = self
            .value(entry)
            .filter(|text| entry.kind == ASCII && text.len() <= TEXT_MAX)?;
        Some(text.split(|byte| *byte == 0).next().unwrap_or_default().to_vec())
    }

    /// Returns the first number of an entry.
    fn number(&self, entry: &Entry) -> Option<u32> {
        let (at, size) = self.locate(entry).filter(|_| entry.kind != ASCII)?;
        self.uint(at, size)
    }
}

/// Returns the orientation from 1 to 8, or 1 if it is absent or invalid.
pub fn orientation(exif: &[u8]) -> u8 {
    let found = Tiff::new(exif).and_then(|tiff| {
        let entry = tiff.entries().find(|entry| entry.tag == ORIENTATION)?;
        tiff.number(&entry)
    });
    match found {
        Some(value @ 1..=8) => value as u8,
        _ => 1,
    }
}

/// Returns true if a tag that describes the pixels of a TIFF has so many values that parsing it would take too much memory.
pub fn has_long_number_list(bytes: &[u8]) -> bool {
    let is_long = |entry: Entry| entry.tag < XMP && entry.kind != ASCII && entry.count > 1 << 18;
    Tiff::new(bytes).is_some_and(|tiff| tiff.entries().any(is_long))
}

/// Returns the number stored under `tag`, or `default` if the tag is absent. Returns `None` if another parser could find a
/// different value, because the tag is duplicated or the directory has more entries than we read.
pub fn tiff_number(bytes: &[u8], tag: u16, default: u32) -> Option<u32> {
    let tiff = Tiff::new(bytes)?;
    if tiff.directory()?.1 > ENTRIES_MAX {
        return None;
    }
    let mut found = tiff.entries().filter(|entry| entry.tag == tag);
    match (found.next(), found.next()) {
        (None, _) => Some(default),
        (Some(entry), None) => tiff.number(&entry),
        _ => None,
    }
}

/// Returns the bytes stored under `tag` in a TIFF file.
pub fn tiff_value(bytes: &[u8], tag: u16) -> Option<&[u8]> {
    let tiff = Tiff::new(bytes)?;
    let entry = tiff.entries().find(|entry| entry.tag == tag)?;
    tiff.value(&entry).filter(|value| value.len() > 4)
}

/// Returns a copy of the EXIF data with orientation 1, for a result that is already upright.
pub fn upright(exif: &[u8]) -> Vec<u8> {
    oriented(exif, 1)
}

/// Returns a copy of the EXIF data in which the orientation, if present, is replaced.
pub fn oriented(exif: &[u8], orientation: u8) -> Vec<u8> {
    with_number(exif, ORIENTATION, orientation.into())
}

/// A copy of a TIFF structure in which `tag`, if present, has the value `number`.
pub fn with_number(original: &[u8], tag: u16, number: u16) -> Vec<u8> {
    let mut bytes = original.to_vec();
    if let Some(tiff) = Tiff::new(original)
        && let Some((at, size)) = tiff
            .entries()
            .find(|entry| entry.tag == tag)
            .and_then(|entry| tiff.locate(&entry))
        && let Some(value) = bytes.get_mut(at..at + size)
    {
        value.copy_from_slice(&u64::from(number).to_le_bytes()[..size]);
        if !tiff.is_little {
            value.reverse();
        }
    }
    bytes
}

/// Returns EXIF data with only the artist and copyright of `exif`, or `None` if it has neither.
pub fn copyright(exif: &[u8]) -> Option<Vec<u8>> {
    let texts = texts(exif, &[ARTIST, COPYRIGHT])?;
    (!texts.is_empty()).then(|| write(texts))
}

/// Builds EXIF data from the orientation and text tags of a TIFF file. Its other tags describe how the pixels are stored.
pub fn of_tiff(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut values = texts(bytes, &[&TEXTS[..], &[ARTIST, COPYRIGHT]].concat())?;
    values.insert(ORIENTATION, Value::Short(orientation(bytes).into()));
    Some(write(values))
}

/// Builds EXIF data with only an orientation.
pub fn with_orientation(orientation: u8) -> Vec<u8> {
    write(BTreeMap::from([(ORIENTATION, Value::Short(orientation.into()))]))
}

/// A value to be written.
enum Value {
    Short(u16),
    Text(Vec<u8>),
}

/// Returns the non-empty text values of `tags`.
fn texts(exif: &[u8], tags: &[u16]) -> Option<BTreeMap<u16, Value>> {
    let tiff = Tiff::new(exif)?;
    let entries = tiff.entries().filter(|entry| tags.contains(&entry.tag));
    let texts = entries.filter_map(|entry| Some((entry.tag, tiff.text(&entry).filter(|text| !text.is_empty())?)));
    Some(texts.map(|(tag, text)| (tag, Value::Text(text))).collect())
}

/// Serializes a TIFF structure with one directory.
fn write(values: BTreeMap<u16, Value>) -> Vec<u8> {
    let mut out = b"II*\0\x08\0\0\0".to_vec();
    out.extend((values.len() as u16).to_le_bytes());
    let data_at = out.len() + 12 * values.len() + 4;
    let mut data = Vec::new();
    for (tag, value) in values {
        let (kind, count, mut bytes) = match value {
            Value::Short(number) => (SHORT, 1, number.to_le_bytes().to_vec()),
            Value::Text(mut text) => {
                text.push(0);
                (ASCII, text.len() as u32, text)
            }
        };
        out.extend(tag.to_le_bytes());
        out.extend(kind.to_le_bytes());
        out.extend(count.to_le_bytes());
        if bytes.len() <= 4 {
            bytes.resize(4, 0);
            out.extend(bytes);
        } else {
            out.extend(((data_at + data.len()) as u32).to_le_bytes());
            data.extend(bytes);
        }
    }
    out.extend([0; 4]);
    out.extend(data);
    out
}

/// EXIF with an orientation and a copyright, for tests.
#[cfg(test)]
pub fn sample(orientation: u16, copyright: &str) -> Vec<u8> {
    let mut out = b"MM\0*\0\0\0\x08\0\x02".to_vec();
    out.extend(ORIENTATION.to_be_bytes());
    out.extend(SHORT.to_be_bytes());
    out.extend(1u32.to_be_bytes());
    out.extend(orientation.to_be_bytes());
    out.extend([0; 2]);
    out.extend(COPYRIGHT.to_be_bytes());
    out.extend(ASCII.to_be_bytes());
    out.extend((copyright.len() as u32 + 1).to_be_bytes());
    out.extend(38u32.to_be_bytes());
    out.extend([0; 4]);
    assert_eq!(out.len(), 38);
    out.extend(copyright.as_bytes());
    out.push(0);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn orientation_is_read_and_reset() {
        for value in 1..=8 {
            let exif = sample(value, "somebody");
            assert_eq!(u16::from(orientation(&exif)), value);
            assert_eq!(orientation(&upright(&exif)), 1);
        }
        assert_eq!(orientation(&sample(9, "x")), 1);
        assert_eq!(orientation(b"II*\0\xff\xff\xff\xff"), 1);
        assert_eq!(orientation(b""), 1);
    }

    #[test]
    fn only_the_copyright_is_kept() {
        let kept = copyright(&sample(6, "somebody")).expect("has one");
        assert_eq!(orientation(&kept), 1);
        assert!(kept.windows(9).any(|window| window == b"somebody\0"));
        assert_eq!(copyright(&kept), Some(kept));
        assert_eq!(copyright(b"II*\0\x08\0\0\0\0\0"), None);
    }

    #[test]
    fn tiff_yields_its_orientation_and_text_tags() {
        let made = of_tiff(&sample(6, "somebody")).expect("has tags");
        assert_eq!(orientation(&made), 6);
        assert_eq!(copyright(&made), copyright(&sample(6, "somebody")));
        assert_eq!(of_tiff(&made), Some(made.clone()));
        assert_eq!(of_tiff(b"no TIFF"), None);
        assert_eq!(of_tiff(&with_orientation(3)), Some(with_orientation(3)));
    }

    #[test]
    fn truncated_or_corrupt_input_does_not_panic() {
        let exif = sample(6, "somebody");
        for at in 0..exif.len() {
            let _any = (orientation(&exif[..at]), copyright(&exif[..at]), upright(&exif[..at]));
            for byte in [0, 1, 2, 4, 127, 255] {
                let mut wrong = exif.clone();
                wrong[at] = byte;
                let _any = (
                    orientation(&wrong),
                    copyright(&wrong),
                    upright(&wrong),
                    tiff_number(&wrong, ORIENTATION, 1),
                );
                let _any = (of_tiff(&wrong), tiff_value(&wrong, COPYRIGHT));
            }
        }
    }
}
