//! The HEIF container (ISO/IEC 23008-12), which AVIF and HEIC share.
//!
//! A file holds numbered items. An image item is either one coded frame or a grid of coded tiles. Its properties give its size,
//! colours, crop and rotation, and other items refer to it as its alpha channel or its thumbnail.

mod boxes;

pub use self::boxes::boxes;
use self::boxes::{Meta, Property, after_offset, orientation};
use super::CodecError;
use crate::bytes::Reader;
use crate::exif;
use crate::format::Format;
use crate::header::{HeaderError, Info};
use crate::ops::color::{self, ColorSpace, Transfer};
use crate::picture::Picture;

/// Identical tiles may share their data, so the tiles together can be this much larger than the file.
const SHARED_BYTES_MAX: usize = 16 << 20;

/// The image that a file shows.
#[derive(Clone, Debug)]
pub struct File<'a> {
    pub color: Grid<'a>,
    pub alpha: Option<Grid<'a>>,
    /// The item number, if this is an embedded thumbnail and not the primary image.
    pub thumbnail: Option<u32>,
    pub cicp: Option<Cicp>,
    pub is_premultiplied: bool,
    peak_nits: Option<f32>,
    crop: Option<Crop>,
    icc: Option<&'a [u8]>,
    exif: Option<Vec<u8>>,
    xmp: Option<Vec<u8>>,
    /// An EXIF orientation.
    pub orientation: u8,
}

/// Coded tiles in row order. An image that is not tiled has one tile.
#[derive(Clone, Debug)]
pub struct Grid<'a> {
    pub size: (u32, u32),
    pub tile_size: (u32, u32),
    pub columns: u32,
    pub tiles: Vec<Tile<'a>>,
}

/// One coded frame.
#[derive(Clone, Debug)]
pub struct Tile<'a> {
    /// The content of the `av1C` or `hvcC` box.
    pub config: &'a [u8],
    /// The parts of the bitstream.
    pub extents: Vec<&'a [u8]>,
}

/// A colour space in the code points of ITU-T H.273.
#[derive(Clone, Copy, Debug)]
pub struct Cicp {
    pub primaries: u32,
    pub transfer: u32,
    pub matrix: u32,
    pub is_full_range: bool,
}

/// The visible part of an image (its clean aperture).
#[derive(Clone, Copy, Debug)]
struct Crop {
    size: (u32, u32),
    /// The distance of its centre from the centre of the image.
    offset: (f64, f64),
}

/// Identifies AVIF and HEIC by the brands in the first box.
pub fn sniff(bytes: &[u8]) -> Option<Format> {
    let len = Reader::new(bytes).u32()? as usize;
    let brands = bytes.get(8..len.min(bytes.len()).min(256))?;
    brands.as_chunks::<4>().0.iter().find_map(|brand| match brand {
        b"avif" | b"avis" => Some(Format::Avif),
        b"heic" | b"heix" | b"heim" | b"heis" | b"hevc" | b"hevx" => Some(Format::Heic),
        _ => None,
    })
}

/// Finds the primary image or, with `prefer_thumbnail`, its embedded thumbnail if it has one.
pub fn read(bytes: &[u8], prefer_thumbnail: bool) -> Result<File<'_>, HeaderError> {
    let format = sniff(bytes).ok_or(HeaderError::Unknown)?;
    let corrupt = HeaderError::Corrupt(format.name());
    let codec = if format == Format::Avif { b"av01" } else { b"hvc1" };
    let (_, content) = boxes(bytes).find(|(kind, _)| kind == b"meta").ok_or(corrupt)?;
    let meta = content.get(4..).and_then(Meta::new).ok_or(corrupt)?;
    if prefer_thumbnail
        && let Some(item) = meta.referring_to(meta.primary, b"thmb").next()
        && let Some(file) = File::new(&meta, bytes, item, codec)
    {
        return Ok(file);
    }
    if meta.kind(meta.primary).is_some_and(|kind| kind != codec && kind != b"grid") {
        return Err(HeaderError::Unsupported(
            "a HEIF image that is an overlay, is derived, or uses a codec other than AV1 and HEVC",
        ));
    }
    File::new(&meta, bytes, meta.primary, codec).ok_or(corrupt)
}

impl<'a> File<'a> {
    fn new(meta: &Meta<'a>, bytes: &'a [u8], item: u32, codec: &[u8; 4]) -> Option<File<'a>> {
        let properties = meta.properties_of(item);
        let is_alpha = |other: &u32| {
            meta.properties_of(*other)
                .iter()
                .any(|property| matches!(property, Property::Alpha))
        };
        let alpha_of = |item| meta.referring_to(item, b"auxl").find(is_alpha);
        let color = Grid::new(meta, bytes, item, codec)?;
        let alpha = match alpha_of(item) {
            Some(alpha) => Some(Grid::new(meta, bytes, alpha, codec)?),
            // Instead of the grid, each of its tiles may have an alpha channel.
            None => match meta.referred_by(item, b"dimg").map(alpha_of).collect::<Option<Vec<u32>>>() {
                Some(items) if !items.is_empty() => Some(Grid::from_tiles(meta, bytes, color.size, color.columns, items, codec)?),
                _ => None,
            },
        };
        let mut coded_items = meta.referred_by(item, b"dimg").take(1).chain([item]);
        let data = |kind| Some(meta.extents(bytes, meta.first_of(kind)?)?.concat());
        let mut file = File {
            color,
            alpha,
            thumbnail: (item != meta.primary).then_some(item),
            cicp: None,
            is_premultiplied: coded_items.any(|item| meta.referred_by(item, b"prem").next().is_some()),
            peak_nits: None,
            crop: None,
            icc: None,
            exif: data(b"Exif").and_then(after_offset),
            xmp: data(b"xmp "),
            orientation: orientation(&properties),
        };
        // Some cameras describe the colours on the tiles only.
        let of_tile = meta
            .referred_by(item, b"dimg")
            .take(1)
            .flat_map(|tile| meta.properties_of(tile));
        for property in of_tile
            .filter(|property| !matches!(property, Property::Crop(_)))
            .chain(properties)
        {
            match *property {
                Property::Icc(icc) => file.icc = Some(icc),
                Property::Cicp(cicp) => file.cicp = Some(cicp),
                Property::ContentPeak(nits) => file.peak_nits = Some(nits),
                Property::DisplayPeak(nits) => file.peak_nits = file.peak_nits.or(Some(nits)),
                Property::Crop(crop) => file.crop = Some(crop),
                _ => (),
            }
        }
        Some(file)
    }

    /// The visible size, before rotation.
    fn size(&self) -> (u32, u32) {
        let (width, height) = self.color.size;
        self.crop
            .map_or((width, height), |crop| (crop.size.0.min(width), crop.size.1.min(height)))
    }

    /// Fills in the header.
    pub fn describe(self, info: &mut Info) {
        (info.width, info.height) = self.size();
        info.alpha = self.alpha.is_some();
        let coded = self
            .alpha
            .iter()
            .fold(self.color.coded_pixels(), |most, alpha| most.max(alpha.coded_pixels()));
        info.hidden_pixels = coded.saturating_sub(info.pixels());
        let config = |at: usize| self.color.tiles[0].config.get(at).copied().unwrap_or(0);
        let (is_deep, is_subsampled) = match info.format {
            Format::Avif => (config(2) & 0x40 != 0, config(2) & 0x0c == 0x0c),
            _ => (config(17) & 7 != 0, config(16) & 3 <= 1),
        };
        // The decoder's planes, a copy of them, and the RGB pixels. Alpha has its own planes.
        let (colour, alpha) = match (is_deep, is_subsampled) {
            (false, true) => (7, 3),
            (true, true) => (9, 6),
            (_, false) => (12, 6),
        };
        info.pixel_bytes = if info.alpha { colour + alpha } else { colour };
        // The container's rotation overrides the one in EXIF.
        info.orientation = self.orientation;
        info.exif = Some(match &self.exif {
            Some(exif) => exif::oriented(exif, self.orientation),
            None => exif::with_orientation(self.orientation),
        });
        info.xmp = self.xmp;
    }

    pub fn is_cropped(&self) -> bool {
        self.size() != self.color.size
    }

    /// Returns the visible part of the decoded image.
    pub fn crop(&self, mut picture: Picture) -> Result<Picture, CodecError> {
        let (width, height) = self.size();
        if picture.width() < width || picture.height() < height {
            return Err(CodecError::decode("HEIF", "the image is smaller than its header declares"));
        }
        if picture.size() != (width, height) {
            let start = |spare: u32, offset: f64| ((f64::from(spare) / 2.0 + offset) as u32).min(spare);
            let (left, top) = self.crop.map_or((0, 0), |Crop { offset, .. }| {
                (
                    start(picture.width() - width, offset.0),
                    start(picture.height() - height, offset.1),
                )
            });
            picture = picture.crop(left, top, width, height);
        }
        Ok(picture)
    }

    /// Returns the colour space, unless an ICC profile for SDR overrides the code points or the file has neither.
    pub fn color_space(&self) -> Option<ColorSpace> {
        let mut space = match self.icc {
            Some(icc) => ColorSpace::from_hdr_profile(&color::parse_profile(icc)?)?,
            None => self
                .cicp
                .map(|cicp| ColorSpace::new(cicp.primaries, Transfer::from_cicp(cicp.transfer)))?,
        };
        space.peak_nits = self.peak_nits;
        Some(space)
    }

    /// Converts the decoded image to straight alpha, and attaches its colour space.
    pub fn finish(&self, mut picture: Picture) -> Picture {
        if self.is_premultiplied {
            picture.unpremultiply();
        }
        match self.color_space() {
            Some(space) => space.apply(&mut picture),
            None => picture.icc = self.icc.map(Into::into),
        }
        picture
    }
}

impl<'a> Grid<'a> {
    fn new(meta: &Meta<'a>, bytes: &'a [u8], item: u32, codec: &[u8; 4]) -> Option<Grid<'a>> {
        let (size, columns, rows, items) = if meta.kind(item)? == b"grid" {
            let data = meta.extents(bytes, item)?.concat();
            let mut reader = Reader::new(&data);
            let [_version, flags, rows, columns] = reader.u32()?.to_be_bytes().map(u32::from);
            let mut side = || boxes::id(&mut reader, flags & 1 == 1);
            (
                (side()?, side()?),
                columns + 1,
                rows + 1,
                meta.referred_by(item, b"dimg").collect::<Vec<_>>(),
            )
        } else {
            (meta.size(item)?, 1, 1, vec![item])
        };
        if items.len() != (columns * rows) as usize {
            return None;
        }
        Grid::from_tiles(meta, bytes, size, columns, items, codec)
    }

    /// Returns `None` unless the tiles in `items`, which are complete rows, cover `size`.
    fn from_tiles(
        meta: &Meta<'a>,
        bytes: &'a [u8],
        size: (u32, u32),
        columns: u32,
        items: Vec<u32>,
        codec: &[u8; 4],
    ) -> Option<Grid<'a>> {
        let (tile_size, rows) = (meta.size(*items.first()?)?, items.len() as u32 / columns);
        if tile_size.0.checked_mul(columns)? < size.0 || tile_size.1.checked_mul(rows)? < size.1 {
            return None;
        }
        let mut bytes_left = bytes.len() + SHARED_BYTES_MAX;
        let tiles = items.into_iter().map(|item| {
            let (config, extents) = (meta.config(item).unwrap_or_default(), meta.extents(bytes, item)?);
            bytes_left = bytes_left.checked_sub(config.len() + extents.iter().map(|extent| extent.len()).sum::<usize>())?;
            (meta.kind(item)? == codec).then_some(Tile { config, extents })
        });
        Some(Grid {
            size,
            tile_size,
            columns,
            tiles: tiles.collect::<Option<_>>()?,
        })
    }

    fn coded_pixels(&self) -> u64 {
        (u64::from(self.tile_size.0) * u64::from(self.tile_size.1)).saturating_mul(self.tiles.len() as u64)
    }
}
