//! A JPEG decoder for 1/8, 1/4 and 1/2 scale that skips the detail which is invisible at that scale.
//!
//! These scales need only the 1, 4 or 16 lowest-frequency coefficients of each block of 64 (the scaled IDCT of libjpeg 7). The
//! other coefficients are interleaved in the bitstream, and decoding them one by one dominates the time of a thumbnail. This
//! decoder skips them in bulk: a table indexed by the next bits gives the total length of the complete codes in those bits and
//! the number of coefficients that they cover.
//!
//! Progressive files are decoded code by code (`progressive`). Only the needed coefficients are stored, which takes a quarter of
//! the library's memory.
//!
//! For all other kinds of file, and for corrupt files, [`planes`] returns `None` and libjpeg-turbo takes over. Table and section
//! references are to ITU-T T.81.

mod huffman;
mod progressive;

use self::huffman::{Bits, HuffmanTable, Skip, SkipTable};
use crate::bytes::Reader;

/// The largest coefficient magnitude in a valid file. Coefficients are scaled by 8 relative to samples.
const COEFFICIENT_MAX: i32 = 1 << 14;

/// Maps a zigzag index to a position among the 4x4 lowest frequencies, or to 16 if it is outside them.
const ZIGZAG_TO_4X4: [u8; 64] = {
    let mut places = [16; 64];
    let near: [(usize, u8); 16] = [
        (0, 0),
        (1, 1),
        (2, 4),
        (3, 8),
        (4, 5),
        (5, 2),
        (6, 3),
        (7, 6),
        (8, 9),
        (9, 12),
        (11, 13),
        (12, 10),
        (13, 7),
        (17, 11),
        (18, 14),
        (24, 15),
    ];
    let mut at = 0;
    while at < near.len() {
        places[near[at].0] = near[at].1;
        at += 1;
    }
    places
};

/// The chroma subsampling, in the modes that the conversion to RGB supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Chroma {
    None,
    Full,
    HalfAcross,
    HalfDown,
    HalfBoth,
}

/// The luma plane and, unless the image is greyscale, both chroma planes.
#[derive(Debug)]
pub struct Planes {
    pub width: u32,
    pub height: u32,
    pub chroma: Chroma,
    pub planes: Vec<Plane>,
}

/// One plane. Its stride may exceed the image width.
#[derive(Debug)]
pub struct Plane {
    pub stride: usize,
    pub samples: Vec<u8>,
}

/// Decodes at `eighths` (1, 2 or 4) of the size, rounding each side up. The file's size must equal `width` and `height`, which
/// were checked against the limits.
pub fn planes(bytes: &[u8], width: u32, height: u32, eighths: u32) -> Option<Planes> {
    if !matches!(eighths, 1 | 2 | 4) {
        return None;
    }
    let mut reader = Reader::new(bytes);
    reader.take(2)?;
    let mut file = File::default();
    let scan = file.read(&mut reader)??;
    if (file.width, file.height) != (width, height) {
        return None;
    }
    let layout = Layout::new(&file, eighths as usize)?;
    let planes = if file.is_progressive {
        progressive::planes(&mut file, &layout, scan, reader)?
    } else {
        let decoder = Decoder::new(&file, &layout, &scan)?;
        match eighths {
            1 => decoder.scan::<1>()?,
            2 => decoder.scan::<2>()?,
            _ => decoder.scan::<4>()?,
        }
    };
    let side = |side: u32| (side * eighths).div_ceil(8);
    Some(Planes {
        width: side(width),
        height: side(height),
        chroma: layout.chroma,
        planes,
    })
}

/// The state defined by the segments before a scan.
#[derive(Default)]
struct File {
    width: u32,
    height: u32,
    is_progressive: bool,
    /// Component ID, horizontal and vertical sampling factors, and quantization table index.
    components: Vec<(u8, usize, usize, usize)>,
    quantizers: [Option<Quantizers>; 4],
    firsts: [Option<HuffmanTable>; 4],
    others: [Option<HuffmanTable>; 4],
    restart: u32,
}

type Quantizers = Box<[i32; 64]>;

/// A scan header and its entropy-coded data.
struct Scan<'a> {
    /// Component index, DC Huffman table index and AC Huffman table index.
    parts: Vec<(usize, usize, usize)>,
    /// The first and last coefficient (spectral selection).
    band: (usize, usize),
    /// The successive approximation bit position before this scan (Ah). `left` is the position after it (Al).
    before: u32,
    left: u32,
    bytes: &'a [u8],
}

impl File {
    /// Reads segments up to and including the next scan header. Returns `Some(None)` at the end of the file.
    fn read<'a>(&mut self, reader: &mut Reader<'a>) -> Option<Option<Scan<'a>>> {
        loop {
            if reader.u8()? != 0xff {
                return None;
            }
            let marker = reader.u8()?;
            if marker == 0xd9 {
                return Some(None);
            }
            let len = usize::from(reader.u16()?);
            let segment = reader.take(len.checked_sub(2)?)?;
            let mut body = Reader::new(segment);
            match marker {
                0xdb => self.quantizers(&mut body)?,
                0xc4 => self.codes(&mut body)?,
                0xc0..=0xc2 => self.frame(&mut body, marker == 0xc2)?,
                0xdd => self.restart = u32::from(body.u16()?),
                0xda => {
                    let mut scan = self.scan(&mut body)?;
                    check_end(&body)?;
                    let mut rest = *reader;
                    scan.bytes = rest.rest();
                    return Some(Some(scan));
                }
                // An Adobe segment may declare that the components are RGB.
                0xee if segment.starts_with(b"Adobe") && segment.get(11).is_none_or(|transform| *transform == 0) => return None,
                0xe0..=0xef | 0xfe => continue,
                _ => return None,
            }
            check_end(&body)?;
        }
    }

    fn quantizers(&mut self, body: &mut Reader<'_>) -> Option<()> {
        while let Some(kind) = body.u8() {
            let table = self.quantizers.get_mut(usize::from(kind & 15))?;
            let mut steps = Box::new([0; 64]);
            for step in steps.iter_mut() {
                *step = match kind >> 4 {
                    0 => i32::from(body.u8()?),
                    1 => i32::from(body.u16()?),
                    _ => return None,
                };
            }
            *table = Some(steps);
        }
        Some(())
    }

    fn codes(&mut self, body: &mut Reader<'_>) -> Option<()> {
        while let Some(kind) = body.u8() {
            let counts: [u8; 16] = body.take(16)?.try_into().ok()?;
            let count: usize = counts.iter().map(|count| usize::from(*count)).sum();
            let symbols = body.take(count)?;
            let codes = HuffmanTable::new(&counts, symbols)?;
            let tables = match kind >> 4 {
                // The DC differences of 8-bit samples have at most 11 bits.
                0 if symbols.iter().any(|size| *size > 11) => return None,
                0 => &mut self.firsts,
                1 => &mut self.others,
                _ => return None,
            };
            *tables.get_mut(usize::from(kind & 15))? = Some(codes);
        }
        Some(())
    }

    fn frame(&mut self, body: &mut Reader<'_>, is_progressive: bool) -> Option<()> {
        if !self.components.is_empty() || body.u8()? != 8 {
            return None;
        }
        self.is_progressive = is_progressive;
        self.height = u32::from(body.u16()?);
        self.width = u32::from(body.u16()?);
        let count = body.u8()?;
        for _ in 0..count {
            let name = body.u8()?;
            let sampling = body.u8()?;
            let quantizers = usize::from(body.u8()?);
            let (across, down) = (usize::from(sampling >> 4), usize::from(sampling & 15));
            self.components.push((name, across, down, quantizers));
        }
        let is_known = match count {
            1 => true,
            // The component IDs `R`, `G` and `B` indicate RGB.
            3 => self.components.iter().map(|component| component.0).ne(*b"RGB"),
            _ => false,
        };
        (is_known && self.width > 0 && self.height > 0).then_some(())
    }

    fn scan<'a>(&self, body: &mut Reader<'_>) -> Option<Scan<'a>> {
        let count = body.u8()?;
        let mut parts: Vec<(usize, usize, usize)> = Vec::new();
        for _ in 0..count {
            let name = body.u8()?;
            let component = self.components.iter().position(|component| component.0 == name)?;
            let tables = body.u8()?;
            if parts.iter().any(|(known, ..)| *known >= component) {
                return None;
            }
            parts.push((component, usize::from(tables >> 4), usize::from(tables & 15)));
        }
        let band = (usize::from(body.u8()?), usize::from(body.u8()?));
        let bits = u32::from(body.u8()?);
        (!parts.is_empty()).then_some(Scan {
            parts,
            band,
            before: bits >> 4,
            left: bits & 15,
            bytes: &[],
        })
    }
}

/// Rejects a segment with trailing bytes, which is corrupt.
fn check_end(segment: &Reader<'_>) -> Option<()> {
    (segment.left() == 0).then_some(())
}

/// The geometry of the planes.
struct Layout {
    chroma: Chroma,
    /// The number of MCUs (minimum coded units), horizontally and vertically.
    units: (usize, usize),
    /// Each component's blocks per MCU, horizontally and vertically.
    shapes: Vec<(usize, usize)>,
    /// The side of a decoded block in samples: 1, 2 or 4.
    side: usize,
}

impl Layout {
    fn new(file: &File, side: usize) -> Option<Layout> {
        let sampling = |at: usize| file.components.get(at).map(|component| (component.1, component.2));
        let chroma = match sampling(1) {
            // A single component is stored block by block, regardless of its sampling factors (T.81, A.2.2).
            None => Chroma::None,
            Some((1, 1)) if sampling(2) == Some((1, 1)) => match sampling(0)? {
                (1, 1) => Chroma::Full,
                (2, 1) => Chroma::HalfAcross,
                (1, 2) => Chroma::HalfDown,
                (2, 2) => Chroma::HalfBoth,
                _ => return None,
            },
            Some(_) => return None,
        };
        let (across, down) = if chroma == Chroma::None { (1, 1) } else { sampling(0)? };
        let shapes = (0..file.components.len()).map(|at| if at == 0 { (across, down) } else { (1, 1) });
        Some(Layout {
            chroma,
            units: (
                (file.width as usize).div_ceil(8 * across),
                (file.height as usize).div_ceil(8 * down),
            ),
            shapes: shapes.collect(),
            side,
        })
    }

    fn plane(&self, at: usize) -> Plane {
        let (across, down) = self.shapes[at];
        let stride = self.units.0 * across * self.side;
        Plane {
            stride,
            samples: vec![0; stride * self.units.1 * down * self.side],
        }
    }
}

struct Component<'a> {
    /// Blocks per MCU, horizontally and vertically.
    across: usize,
    down: usize,
    steps: [i32; 64],
    first: &'a HuffmanTable,
    others: &'a HuffmanTable,
    /// The index of the decoder's skip table for `others`.
    skips: usize,
    /// The DC predictor: the DC value of the previous block.
    level: i32,
    plane: Plane,
}

/// Decodes the single scan of a baseline file to `SIDE` by `SIDE` samples per block.
struct Decoder<'a> {
    bytes: &'a [u8],
    components: Vec<Component<'a>>,
    skips: Vec<(usize, SkipTable)>,
    units: (usize, usize),
    restart: u32,
}

impl<'a> Decoder<'a> {
    fn new(file: &'a File, layout: &Layout, scan: &Scan<'a>) -> Option<Decoder<'a>> {
        // Only files with all components in one scan are supported.
        if scan.parts.len() != file.components.len() {
            return None;
        }
        let mut skips: Vec<(usize, SkipTable)> = Vec::new();
        let mut components = Vec::new();
        for (at, &(_, first, other)) in scan.parts.iter().enumerate() {
            let others = file.others.get(other)?.as_ref()?;
            let known = skips.iter().position(|(number, _)| *number == other);
            let table = match known {
                Some(known) => known,
                None => {
                    skips.push((other, SkipTable::new(others)?));
                    skips.len() - 1
                }
            };
            let (across, down) = layout.shapes[at];
            components.push(Component {
                across,
                down,
                steps: **file.quantizers.get(file.components[at].3)?.as_ref()?,
                first: file.firsts.get(first)?.as_ref()?,
                others,
                skips: table,
                level: 0,
                plane: layout.plane(at),
            });
        }
        Some(Decoder {
            bytes: scan.bytes,
            components,
            skips,
            units: layout.units,
            restart: file.restart,
        })
    }

    fn scan<const SIDE: usize>(mut self) -> Option<Vec<Plane>> {
        let mut bits = Bits::new(self.bytes);
        let (mut left, mut restarts) = (self.restart, 0);
        for down in 0..self.units.1 {
            for across in 0..self.units.0 {
                if self.restart > 0 && left == 0 {
                    bits = bits.restarted(restarts)?;
                    self.components.iter_mut().for_each(|component| component.level = 0);
                    (left, restarts) = (self.restart, restarts + 1);
                }
                left = left.wrapping_sub(1);
                for component in &mut self.components {
                    let skips = &self.skips[component.skips].1;
                    for row in 0..component.down {
                        for column in 0..component.across {
                            let block = component.block::<SIDE>(&mut bits, skips)?;
                            let top = (down * component.down + row) * SIDE;
                            let left = (across * component.across + column) * SIDE;
                            component.plane.put::<SIDE>(&block, top, left);
                        }
                    }
                }
            }
            if bits.is_overrun() {
                return None;
            }
        }
        // Anything but the EOI marker is another scan or corruption, which the library must handle.
        (bits.marker()? == 0xd9).then(|| self.components.into_iter().map(|component| component.plane).collect())
    }
}

impl Component<'_> {
    /// Reads a block and returns the needed coefficients, dequantized, in eighths of a sample.
    #[inline(always)]
    fn block<const SIDE: usize>(&mut self, bits: &mut Bits<'_>, skips: &SkipTable) -> Option<[i32; 17]> {
        let mut block = [0; 17];
        bits.refill();
        let (_, difference) = bits.coefficient(self.first)?;
        self.level = (self.level + difference).clamp(-COEFFICIENT_MAX, COEFFICIENT_MAX);
        block[0] = self.level * self.steps[0];
        let mut at = 0;
        if SIDE == 2 {
            bits.refill();
            let skip = skips.next(bits);
            let ends = skip.advance >= Skip::END_OF_BLOCK;
            at = usize::from(skip.advance % Skip::END_OF_BLOCK);
            bits.skip(u32::from(skip.bits));
            let [first, second, _, fourth] = skip.values.map(i32::from);
            (block[1], block[4], block[5]) = (first * self.steps[1], second * self.steps[2], fourth * self.steps[4]);
            if ends {
                return Some(block);
            }
        }
        while at < last_needed_index(SIDE) {
            bits.refill();
            let (advance, value) = bits.coefficient(self.others)?;
            if advance == 0 {
                return Some(block);
            }
            at += advance;
            let place = *ZIGZAG_TO_4X4.get(at)?;
            block[usize::from(place)] = value * self.steps[at];
        }
        while at < 63 {
            bits.refill();
            let skip = skips.next(bits);
            let next = at + usize::from(skip.advance % Skip::END_OF_BLOCK);
            let ends = skip.advance >= Skip::END_OF_BLOCK;
            // A block ends implicitly at coefficient 63, so an end-of-block code after that belongs to the next block.
            if skip.bits > 0 && next + usize::from(ends) <= 63 {
                bits.skip(u32::from(skip.bits));
                if ends {
                    return Some(block);
                }
                at = next;
                continue;
            }
            let (advance, _) = bits.coefficient(self.others)?;
            if advance == 0 {
                return Some(block);
            }
            at += advance;
        }
        (at == 63).then_some(block)
    }
}

impl Plane {
    /// Applies the inverse DCT to a block and stores its samples.
    #[inline(always)]
    fn put<const SIDE: usize>(&mut self, block: &[i32; 17], top: usize, left: usize) {
        let start = top * self.stride + left;
        match SIDE {
            1 => self.put_rows([[clamp_coefficient(block[0])]], start),
            2 => self.put_rows(idct_2x2([block[0], block[1], block[4], block[5]]), start),
            _ => self.put_rows(idct_4x4(block), start),
        }
    }

    #[inline(always)]
    fn put_rows<const N: usize>(&mut self, rows: [[i32; N]; N], mut start: usize) {
        for row in rows {
            if let Some(target) = self.samples.get_mut(start..start + N) {
                for (sample, value) in target.iter_mut().zip(row) {
                    // A block's mean is one eighth of its DC coefficient.
                    *sample = (((value + 4) >> 3) + 128).clamp(0, 255) as u8;
                }
            }
            start += self.stride;
        }
    }
}

/// Returns the last zigzag index needed for `side` by `side` samples.
#[inline(always)]
fn last_needed_index(side: usize) -> usize {
    match side {
        1 => 0,
        2 => 4,
        _ => 24,
    }
}

#[inline(always)]
fn clamp_coefficient(coefficient: i32) -> i32 {
    coefficient.clamp(-COEFFICIENT_MAX, COEFFICIENT_MAX)
}

/// The 2x2 inverse DCT.
#[inline(always)]
fn idct_2x2([mean, across, down, both]: [i32; 4]) -> [[i32; 2]; 2] {
    let (mean, across, down, both) = (
        clamp_coefficient(mean),
        clamp_coefficient(across),
        clamp_coefficient(down),
        clamp_coefficient(both),
    );
    let (high, low) = (mean + down, mean - down);
    let (high_part, low_part) = (across + both, across - both);
    [[high + high_part, high - high_part], [low + low_part, low - low_part]]
}

/// The 4x4 inverse DCT.
#[inline(always)]
fn idct_4x4(block: &[i32; 17]) -> [[i32; 4]; 4] {
    let mut rows = [[0; 4]; 4];
    for (row, values) in rows.iter_mut().enumerate() {
        let at = |column: usize| clamp_coefficient(block[row * 4 + column]);
        *values = idct_4(at(0), at(1), at(2), at(3));
    }
    let mut out = [[0; 4]; 4];
    for column in 0..4 {
        let values = idct_4(rows[0][column], rows[1][column], rows[2][column], rows[3][column]);
        for (row, value) in values.into_iter().enumerate() {
            out[row][column] = value;
        }
    }
    out
}

/// The 4-point inverse DCT. The constants are sqrt(2) times cos(pi/8) and cos(3 pi/8), with 12 fractional bits.
#[inline(always)]
fn idct_4(mean: i32, first: i32, second: i32, third: i32) -> [i32; 4] {
    const LONG: i32 = 5352;
    const SHORT: i32 = 2217;
    let outer = (first * LONG + third * SHORT + 2048) >> 12;
    let inner = (first * SHORT - third * LONG + 2048) >> 12;
    let (high, low) = (mean + second, mean - second);
    [high + outer, low + inner, low - inner, high - outer]
}
