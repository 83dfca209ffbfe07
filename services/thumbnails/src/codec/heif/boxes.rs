//! Parses the boxes of a HEIF file. Every list is bounded, and unknown boxes are skipped.

use std::collections::{BTreeMap, BTreeSet};

use super::{Cicp, Crop};
use crate::bytes::Reader;

/// The limit on boxes in a list, items and references. A 48-megapixel phone photo has a few hundred tiles.
const ITEMS_MAX: u32 = 4096;
/// The limit on the extents of all items together.
const EXTENTS_MAX: u32 = 4 * ITEMS_MAX;

#[derive(Clone, Debug)]
pub(super) enum Property<'a> {
    Size(u32, u32),
    Icc(&'a [u8]),
    Cicp(Cicp),
    Crop(Crop),
    /// The luminance of the brightest pixel, in cd/m².
    ContentPeak(f32),
    /// The peak luminance of the mastering display, in cd/m².
    DisplayPeak(f32),
    /// The decoder configuration.
    Config(&'a [u8]),
    /// Quarter turns to the left.
    Rotation(u8),
    /// 0 flips vertically, and 1 flips horizontally.
    Mirror(u8),
    Alpha,
    Other,
}

/// An item's location: whether it is in `idat`, and its extents as offset and length.
type Location = (bool, Vec<(u64, u64)>);

#[derive(Default)]
pub(super) struct Meta<'a> {
    pub primary: u32,
    /// The type of each item. Items with the XMP media type get the synthetic type `xmp `.
    kinds: BTreeMap<u32, [u8; 4]>,
    locations: BTreeMap<u32, Location>,
    properties: Vec<Property<'a>>,
    /// The indices into `properties` for each item.
    associations: BTreeMap<u32, Vec<usize>>,
    /// Reference type, source item and target item.
    references: Vec<([u8; 4], u32, u32)>,
    idat: &'a [u8],
}

/// Combines the rotation and the subsequent mirroring into an EXIF orientation.
pub(super) fn orientation(properties: &[&Property<'_>]) -> u8 {
    let turn = properties.iter().find_map(|property| {
        if let Property::Rotation(turn) = property {
            Some(*turn & 3)
        } else {
            None
        }
    });
    let mirror = properties.iter().find_map(|property| {
        if let Property::Mirror(axis) = property {
            Some(*axis & 1)
        } else {
            None
        }
    });
    match (turn.unwrap_or(0), mirror) {
        (0, None) => 1,
        (1, None) => 8,
        (2, None) => 3,
        (_, None) => 6,
        (0, Some(1)) | (2, Some(0)) => 2,
        (0, Some(_)) | (2, Some(_)) => 4,
        (1, Some(1)) | (3, Some(0)) => 7,
        (_, Some(_)) => 5,
    }
}

/// Iterates over consecutive boxes, yielding type and content. Stops at the first corrupt box.
pub fn boxes(bytes: &[u8]) -> impl Iterator<Item = ([u8; 4], &[u8])> {
    let mut reader = Reader::new(bytes);
    let mut left = ITEMS_MAX;
    std::iter::from_fn(move || {
        left = left.checked_sub(1)?;
        let len = reader.u32()?;
        let kind: [u8; 4] = reader.take(4)?.try_into().ok()?;
        let content = match len {
            0 => reader.rest(),
            1 => {
                let len = usize::try_from(reader.u64()?.checked_sub(16)?).ok()?;
                reader.take(len)?
            }
            len => reader.take((len as usize).checked_sub(8)?)?,
        };
        Some((kind, content))
    })
}

/// Reads the version and flags of a full box, and returns them with a reader for the rest.
fn full_box(content: &[u8]) -> Option<(u8, u32, Reader<'_>)> {
    let mut reader = Reader::new(content);
    let word = reader.u32()?;
    Some(((word >> 24) as u8, word & 0xff_ffff, reader))
}

/// Reads an ID, which has 2 bytes in old box versions and 4 in new ones.
pub fn id(reader: &mut Reader<'_>, is_wide: bool) -> Option<u32> {
    if is_wide { reader.u32() } else { reader.u16().map(u32::from) }
}

/// Reads an integer of 0, 4 or 8 bytes.
fn sized(reader: &mut Reader<'_>, size: u8) -> Option<u64> {
    match size {
        0 => Some(0),
        4 => reader.u32().map(u64::from),
        8 => reader.u64(),
        _ => None,
    }
}

impl<'a> Meta<'a> {
    pub fn new(content: &'a [u8]) -> Option<Meta<'a>> {
        let (mut meta, mut seen) = (Meta::default(), BTreeSet::new());
        for (kind, content) in boxes(content) {
            // Duplicates are rejected here and below, because libheif might choose the one that was not checked.
            if !seen.insert(kind) && matches!(&kind, b"pitm" | [b'i', ..]) {
                return None;
            }
            match &kind {
                b"pitm" => {
                    let (version, _, mut reader) = full_box(content)?;
                    meta.primary = id(&mut reader, version > 0)?;
                }
                b"iinf" => meta.read_kinds(content)?,
                b"iloc" => meta.read_locations(content)?,
                b"iprp" => meta.read_properties(content)?,
                b"iref" => meta.read_references(content)?,
                b"idat" => meta.idat = content,
                _ => (),
            }
        }
        Some(meta)
    }

    fn read_kinds(&mut self, content: &'a [u8]) -> Option<()> {
        let (version, _, mut reader) = full_box(content)?;
        id(&mut reader, version > 0)?;
        for (kind, content) in boxes(reader.rest()) {
            let (version, _, mut reader) = full_box(content)?;
            if &kind == b"infe" && version >= 2 {
                let item = id(&mut reader, version > 2)?;
                reader.u16()?;
                let mut kind: [u8; 4] = reader.take(4)?.try_into().ok()?;
                if &kind == b"mime" {
                    // The item name precedes the media type.
                    let mut words = reader.rest().split(|byte| *byte == 0);
                    if words.nth(1) == Some(b"application/rdf+xml") {
                        kind = *b"xmp ";
                    }
                }
                self.kinds.insert(item, kind).is_none().then_some(())?;
            }
        }
        Some(())
    }

    fn read_locations(&mut self, content: &'a [u8]) -> Option<()> {
        let (version, _, mut reader) = full_box(content)?;
        let [sizes, more] = reader.u16()?.to_be_bytes();
        let (offset_size, length_size, base_size) = (sizes >> 4, sizes & 15, more >> 4);
        let index_size = if version > 0 { more & 15 } else { 0 };
        let count = id(&mut reader, version > 1)?;
        let mut extents_left = EXTENTS_MAX;
        for _ in 0..count.min(ITEMS_MAX) {
            let item = id(&mut reader, version > 1)?;
            let method = if version > 0 { reader.u16()? & 15 } else { 0 };
            reader.u16()?;
            let base = sized(&mut reader, base_size)?;
            let count = u32::from(reader.u16()?);
            extents_left = extents_left.checked_sub(count).filter(|_| count <= 256)?;
            let mut extents = Vec::new();
            for _ in 0..count {
                sized(&mut reader, index_size)?;
                let start = base.checked_add(sized(&mut reader, offset_size)?)?;
                extents.push((start, sized(&mut reader, length_size)?));
            }
            // Items that are constructed from other items are not supported.
            if method <= 1 {
                self.locations.insert(item, (method == 1, extents)).is_none().then_some(())?;
            }
        }
        Some(())
    }

    fn read_properties(&mut self, content: &'a [u8]) -> Option<()> {
        for (kind, content) in boxes(content) {
            match &kind {
                b"ipco" if self.properties.is_empty() => {
                    for (kind, content) in boxes(content) {
                        self.properties.push(property(kind, content)?);
                    }
                }
                b"ipma" => self.read_associations(content)?,
                _ => (),
            }
        }
        Some(())
    }

    fn read_associations(&mut self, content: &'a [u8]) -> Option<()> {
        let (version, flags, mut reader) = full_box(content)?;
        let count = reader.u32()?;
        for _ in 0..count.min(ITEMS_MAX) {
            let item = id(&mut reader, version > 0)?;
            let mut numbers = Vec::new();
            for _ in 0..reader.u8()? {
                // The highest bit marks the property as essential. Indices start at 1.
                let number = match flags & 1 {
                    1 => usize::from(reader.u16()? & 0x7fff),
                    _ => usize::from(reader.u8()? & 0x7f),
                };
                numbers.extend(number.checked_sub(1));
            }
            if self.associations.insert(item, numbers).is_some() || self.associations.len() > ITEMS_MAX as usize {
                return None;
            }
        }
        Some(())
    }

    fn read_references(&mut self, content: &'a [u8]) -> Option<()> {
        let (version, _, mut reader) = full_box(content)?;
        for (kind, content) in boxes(reader.rest()) {
            let mut reader = Reader::new(content);
            let from = id(&mut reader, version > 0)?;
            let count = u32::from(reader.u16()?);
            if self.references.len() as u32 + count > ITEMS_MAX {
                return None;
            }
            for _ in 0..count {
                self.references.push((kind, from, id(&mut reader, version > 0)?));
            }
        }
        Some(())
    }

    pub fn properties_of(&self, item: u32) -> Vec<&Property<'a>> {
        let numbers = self.associations.get(&item).into_iter().flatten();
        numbers.filter_map(|number| self.properties.get(*number)).collect()
    }

    pub fn size(&self, item: u32) -> Option<(u32, u32)> {
        self.properties_of(item).into_iter().find_map(|property| match *property {
            Property::Size(width, height) => Some((width, height)),
            _ => None,
        })
    }

    /// The decoder configuration, if the item has exactly one.
    pub fn config(&self, item: u32) -> Option<&'a [u8]> {
        let mut found = self.properties_of(item).into_iter().filter_map(|property| match *property {
            Property::Config(config) => Some(config),
            _ => None,
        });
        found.next().filter(|_| found.next().is_none())
    }

    pub fn kind(&self, item: u32) -> Option<&[u8; 4]> {
        self.kinds.get(&item)
    }

    pub fn first_of(&self, kind: &[u8; 4]) -> Option<u32> {
        self.kinds.iter().find_map(|(item, of)| (of == kind).then_some(*item))
    }

    /// The items that `item` refers to.
    pub fn referred_by(&self, item: u32, kind: &[u8; 4]) -> impl Iterator<Item = u32> {
        self.references
            .iter()
            .filter_map(move |(of, from, to)| (of == kind && *from == item).then_some(*to))
    }

    /// The items that refer to `item`.
    pub fn referring_to(&self, item: u32, kind: &[u8; 4]) -> impl Iterator<Item = u32> {
        self.references
            .iter()
            .filter_map(move |(of, from, to)| (of == kind && *to == item).then_some(*from))
    }

    /// The parts of an item's data. Together they are never larger than the file.
    pub fn extents(&self, bytes: &'a [u8], item: u32) -> Option<Vec<&'a [u8]>> {
        let (is_idat, extents) = self.locations.get(&item)?;
        let from = if *is_idat { self.idat } else { bytes };
        let (mut parts, mut bytes_left) = (Vec::new(), bytes.len());
        for (start, len) in extents {
            let start = usize::try_from(*start).ok()?;
            let end = match *len {
                0 => from.len(),
                len => start.checked_add(usize::try_from(len).ok()?)?,
            };
            let part = from.get(start..end)?;
            bytes_left = bytes_left.checked_sub(part.len())?;
            parts.push(part);
        }
        Some(parts)
    }
}

/// Strips the prefix of an EXIF item, which starts with the offset of its TIFF structure.
pub fn after_offset(mut item: Vec<u8>) -> Option<Vec<u8>> {
    let offset = Reader::new(&item).u32()? as usize;
    let start = offset.checked_add(4).filter(|start| *start <= item.len())?;
    item.drain(..start);
    Some(item)
}

fn property(kind: [u8; 4], content: &[u8]) -> Option<Property<'_>> {
    let mut reader = Reader::new(content);
    Some(match &kind {
        b"ispe" => {
            reader.u32()?;
            Property::Size(reader.u32()?, reader.u32()?)
        }
        b"colr" => match reader.take(4)? {
            b"prof" | b"rICC" => Property::Icc(reader.rest()),
            b"nclx" => Property::Cicp(Cicp {
                primaries: reader.u16()?.into(),
                transfer: reader.u16()?.into(),
                matrix: reader.u16()?.into(),
                is_full_range: reader.u8()? & 0x80 != 0,
            }),
            _ => Property::Other,
        },
        b"clli" => reader
            .u16()
            .filter(|nits| *nits > 0)
            .map_or(Property::Other, |nits| Property::ContentPeak(nits.into())),
        // The luminance follows four chromaticities, in units of 0.0001 cd/m².
        b"mdcv" => reader
            .take(16)
            .and_then(|_| reader.u32())
            .map_or(Property::Other, |units| Property::DisplayPeak(units as f32 / 1e4)),
        b"av1C" | b"hvcC" => Property::Config(content),
        b"clap" => {
            let mut fraction = || Some(f64::from(reader.u32()? as i32) / f64::from(reader.u32()?));
            let size = (fraction()?.round() as u32, fraction()?.round() as u32);
            let offset = (fraction()?, fraction()?);
            if size.0 > 0 && size.1 > 0 {
                Property::Crop(Crop { size, offset })
            } else {
                Property::Other
            }
        }
        b"irot" => Property::Rotation(reader.u8()?),
        b"imir" => Property::Mirror(reader.u8()?),
        b"auxC" => {
            reader.u32()?;
            let name = reader.rest();
            let name = name.split(|byte| *byte == 0).next().unwrap_or_default();
            match name {
                b"urn:mpeg:mpegB:cicp:systems:auxiliary:alpha" | b"urn:mpeg:hevc:2015:auxid:1" => Property::Alpha,
                _ => Property::Other,
            }
        }
        _ => Property::Other,
    })
}

#[cfg(all(test, feature = "avif"))]
mod tests {
    use super::*;
    use crate::codec::heif::{self, File};

    fn read(bytes: &[u8]) -> Option<File<'_>> {
        heif::read(bytes, false).ok()
    }

    #[test]
    fn parses_the_output_of_avif_serialize() {
        let (color, alpha) = (vec![1; 50], vec![2; 20]);
        let file = avif_serialize::serialize_to_vec(&color, Some(&alpha), 30, 20, 8);
        let read = read(&file).expect("valid");
        assert_eq!((read.size(), read.orientation), ((30, 20), 1));
        assert_eq!(read.color.tiles[0].extents, [color]);
        assert_eq!(read.alpha.expect("has alpha").tiles[0].extents, [alpha]);
    }

    #[test]
    fn finds_the_exif_item() {
        let mut writer = avif_serialize::Aviffy::new();
        writer.set_exif(b"II*\0\x08\0\0\0".to_vec());
        let file = writer.to_vec(&[1; 9], None, 30, 20, 8);
        let read = read(&file).expect("valid");
        assert_eq!((read.exif.as_deref(), read.xmp), (Some(&b"II*\0\x08\0\0\0"[..]), None));
        assert_eq!(after_offset(b"\0\0\0\x02abcd".to_vec()), Some(b"cd".to_vec()));
        assert_eq!(after_offset(b"\0\0\0\x05abcd".to_vec()), None);
    }

    #[test]
    fn finds_xmp_by_its_media_type() {
        let mut meta = Meta::default();
        let entry = |item: u8, kind: &[u8]| [b"infe\x02\0\0\0\0", &[item][..], b"\0\0", kind].concat();
        let mut content = b"\0\0\0\0\0\x03".to_vec();
        for entry in [
            entry(1, b"mime\0text/plain\0"),
            entry(2, b"mimename\0application/rdf+xml\0"),
            entry(3, b"Exif\0"),
        ] {
            content.extend((entry.len() as u32 + 4).to_be_bytes());
            content.extend(entry);
        }
        meta.read_kinds(&content).expect("valid");
        assert_eq!((meta.first_of(b"xmp "), meta.first_of(b"Exif")), (Some(2), Some(3)));
    }

    #[test]
    fn rotation_and_mirroring_map_to_exif_orientation() {
        for (properties, expected) in [
            (vec![], 1),
            (vec![Property::Rotation(1)], 8),
            (vec![Property::Rotation(3)], 6),
            (vec![Property::Mirror(1)], 2),
            (vec![Property::Mirror(0)], 4),
            (vec![Property::Rotation(1), Property::Mirror(0)], 5),
            (vec![Property::Rotation(3), Property::Mirror(0)], 7),
        ] {
            assert_eq!(
                orientation(&properties.iter().collect::<Vec<_>>()),
                expected,
                "{properties:?}"
            );
        }
    }

    #[test]
    fn truncated_or_corrupt_input_does_not_panic() {
        let file = avif_serialize::serialize_to_vec(&[1; 9], Some(&[2; 9]), 30, 20, 8);
        for at in 0..file.len() {
            let _any = read(&file[..at]);
            for byte in 0..=255 {
                let mut wrong = file.clone();
                wrong[at] = byte;
                let _any = read(&wrong);
            }
        }
    }
}
