//! AVIF decoding: decodes each tile, shrinks its planes, and converts them to RGB.

use super::NAME;
use super::aom::{self, Decoded};
use crate::codec::CodecError;
use crate::codec::heif::{Cicp, File, Grid};
use crate::ops::color::ycbcr_to_rgb;
use crate::picture::{Picture, Samples, bytes_of};

/// The H.273 code point for "unspecified".
const UNSPECIFIED: u32 = 2;

/// Decodes the image without rotating it. An opaque, uncropped image is shrunk by `shrink` (1, 2, 4 or 8) before its colours are
/// converted, unless that would average pixels of different tiles.
pub fn decode(mut file: File<'_>, shrink: u32) -> Result<Picture, CodecError> {
    let Grid { size, tile_size, .. } = file.color;
    let is_aligned = file.color.tiles.len() == 1 || (tile_size.0.is_multiple_of(shrink) && tile_size.1.is_multiple_of(shrink));
    let shrink = if is_aligned && file.alpha.is_none() && !file.is_cropped() {
        shrink
    } else {
        1
    };
    let (width, height) = (size.0.div_ceil(shrink), size.1.div_ceil(shrink));
    let samples = if file.alpha.is_some() { Samples::Rgba } else { Samples::Rgb };
    let canvas = bytes_of(width, height, samples).and_then(|len| Picture::new(width, height, samples, vec![0; len]));
    let mut canvas = canvas.ok_or_else(|| CodecError::decode(NAME, "the image is empty"))?;
    let mut tone_mapper = None;
    for tile in tiles(&file.color, shrink) {
        let tile = tile?;
        // The container overrides the bitstream.
        let cicp = *file.cicp.get_or_insert(tile.frame.cicp);
        if tile.corner == (0, 0) && !file.is_premultiplied {
            tone_mapper = file.color_space().and_then(|space| space.tone_mapper());
        }
        let matrix = Matrix::new(&tile.frame, if cicp.matrix == UNSPECIFIED { tile.frame.cicp } else { cicp })?;
        match &tone_mapper {
            Some(mapper) => tile.paint(&mut canvas, |pixel, yuv| {
                pixel[..3].copy_from_slice(&mapper.map(matrix.rgb(yuv)))
            }),
            None => tile.paint(&mut canvas, |pixel, yuv| {
                pixel[..3].copy_from_slice(&matrix.rgb(yuv).map(to_byte))
            }),
        }
    }
    if let Some(alpha) = &file.alpha {
        if alpha.size != size {
            return Err(CodecError::decode(NAME, "the alpha channel and the image differ in size"));
        }
        for tile in tiles(alpha, 1) {
            let tile = tile?;
            let (black, range, _) = levels(tile.frame.depth, tile.frame.cicp.is_full_range);
            tile.paint(&mut canvas, |pixel, [luma, ..]| pixel[3] = to_byte((luma - black) / range));
        }
    }
    let picture = if shrink == 1 { file.crop(canvas)? } else { canvas };
    Ok(if tone_mapper.is_some() {
        picture
    } else {
        file.finish(picture)
    })
}

/// A decoded tile.
struct Tile {
    frame: Decoded,
    /// The top left corner in the full-size image.
    corner: (usize, usize),
    /// The size of the part that is inside the image.
    visible: (usize, usize),
    shrink: usize,
}

/// Decodes one tile at a time.
fn tiles(grid: &Grid<'_>, shrink: u32) -> impl Iterator<Item = Result<Tile, CodecError>> {
    let (width, height) = grid.tile_size;
    grid.tiles.iter().zip(0..).map(move |(tile, index): (_, u32)| {
        let (left, top) = (index % grid.columns * width, index / grid.columns * height);
        let visible = (
            grid.size.0.saturating_sub(left).min(width),
            grid.size.1.saturating_sub(top).min(height),
        );
        Ok(Tile {
            frame: aom::decode(&tile.extents.concat(), width, height)?,
            corner: (left as usize, top as usize),
            visible: (visible.0 as usize, visible.1 as usize),
            shrink: shrink as usize,
        })
    })
}

impl Tile {
    /// Calls `set` for each pixel of the canvas that the tile covers, with its value in each plane.
    fn paint(&self, canvas: &mut Picture, set: impl Fn(&mut [u8], [f32; 3])) {
        let step = canvas.samples().bytes();
        let (width, height) = (self.visible.0.div_ceil(self.shrink), self.visible.1.div_ceil(self.shrink));
        let mut planes = [0; 3].map(|_| vec![0.0; width]);
        let mut sums = Vec::new();
        for (y, row) in canvas.rows_mut().skip(self.corner.1 / self.shrink).take(height).enumerate() {
            for (plane, means) in planes.iter_mut().enumerate().take(if self.frame.is_grey { 1 } else { 3 }) {
                self.average(plane, y, &mut sums, means);
            }
            let pixels = row.chunks_exact_mut(step).skip(self.corner.0 / self.shrink);
            for (pixel, (luma, (blue, red))) in pixels.zip(planes[0].iter().zip(planes[1].iter().zip(&planes[2]))) {
                set(pixel, [*luma, *blue, *red]);
            }
        }
    }

    /// Computes row `y` of a shrunk plane. `sums` is scratch space; eight rows of 12-bit samples fit in its 16 bits.
    fn average(&self, plane: usize, y: usize, sums: &mut Vec<u16>, means: &mut [f32]) {
        let (step_x, step_y) = self.frame.subsampling(plane);
        let rows = y * self.shrink / step_y..((y + 1) * self.shrink).min(self.visible.1).div_ceil(step_y);
        let row_count = rows.len();
        sums.clear();
        sums.resize(self.visible.0.div_ceil(step_x), 0);
        for row in rows.map(|y| self.frame.row(plane, y)) {
            if self.frame.has_wide_samples() {
                let samples = row.as_chunks::<2>().0.iter().map(|bytes| u16::from_ne_bytes(*bytes));
                sums.iter_mut().zip(samples).for_each(|(sum, sample)| *sum += sample);
            } else {
                sums.iter_mut().zip(row).for_each(|(sum, sample)| *sum += u16::from(*sample));
            }
        }
        match self.shrink / step_x {
            // Chroma has half the resolution of the result.
            0 => means
                .chunks_mut(2)
                .zip(sums.iter())
                .for_each(|(pair, sum)| pair.fill(f32::from(*sum))),
            1 => average_columns::<1>(sums, row_count, means),
            2 => average_columns::<2>(sums, row_count, means),
            4 => average_columns::<4>(sums, row_count, means),
            _ => average_columns::<8>(sums, row_count, means),
        }
    }
}

/// Averages groups of `N` column sums, each of `rows` samples. The last group may be smaller.
fn average_columns<const N: usize>(sums: &[u16], rows: usize, means: &mut [f32]) {
    let total = |group: &[u16]| group.iter().map(|sum| i32::from(*sum)).sum::<i32>() as f32;
    let ((groups, rest), scale) = (sums.as_chunks::<N>(), 1.0 / (N * rows) as f32);
    means
        .iter_mut()
        .zip(groups)
        .for_each(|(mean, group)| *mean = total(group) * scale);
    if let Some(mean) = means.get_mut(groups.len()) {
        *mean = total(rest) / (rest.len() * rows) as f32;
    }
}

#[inline]
fn to_byte(value: f32) -> u8 {
    (value * 255.0 + 0.5) as u8
}

/// Returns the sample value of black, and the ranges of luma and chroma.
fn levels(depth: u32, is_full_range: bool) -> (f32, f32, f32) {
    if is_full_range {
        let range = ((1u32 << depth) - 1) as f32;
        (0.0, range, range)
    } else {
        [16u32, 219, 224].map(|level| (level << (depth - 8)) as f32).into()
    }
}

/// Converts the samples of the three planes to red, green and blue from 0 to 1.
struct Matrix {
    /// The sample value of each plane that adds nothing.
    zeros: [f32; 3],
    /// The red, green and blue that one step in each plane adds.
    steps: [[f32; 3]; 3],
}

impl Matrix {
    fn new(frame: &Decoded, cicp: Cicp) -> Result<Matrix, CodecError> {
        let ycbcr = |red, blue| [[1.0, 0.0, 0.0], [0.0, 1.0, 0.0], [0.0, 0.0, 1.0]].map(|unit| ycbcr_to_rgb(unit, red, blue));
        // ITU-T H.273, table 4. Matrix 0 stores green, blue and red, 8 is YCgCo, and 12 derives its weights from the primaries.
        let colors = match (cicp.matrix, cicp.primaries) {
            _ if frame.is_grey => [[1.0; 3], [0.0; 3], [0.0; 3]],
            (0, _) => [[0.0, 1.0, 0.0], [0.0, 0.0, 1.0], [1.0, 0.0, 0.0]],
            (1, _) | (12, 1 | UNSPECIFIED) => ycbcr(0.2126, 0.0722),
            (UNSPECIFIED | 5 | 6, _) => ycbcr(0.299, 0.114),
            (4, _) => ycbcr(0.30, 0.11),
            (7, _) => ycbcr(0.212, 0.087),
            (8, _) => [[1.0; 3], [-1.0, 1.0, -1.0], [1.0, 0.0, -1.0]],
            (9, _) | (12, 9) => ycbcr(0.2627, 0.0593),
            (12, 12) => ycbcr(0.229, 0.0793),
            (other, _) => return Err(CodecError::decode(NAME, format!("colour matrix {other} is not supported"))),
        };
        let (black, luma_range, chroma_range) = levels(frame.depth, cicp.is_full_range);
        let (neutral, chroma_range) = if cicp.matrix == 0 {
            (black, luma_range)
        } else {
            ((1u32 << (frame.depth - 1)) as f32, chroma_range)
        };
        let ranges = [luma_range, chroma_range, chroma_range];
        Ok(Matrix {
            zeros: [black, neutral, neutral],
            steps: [0, 1, 2].map(|plane| colors[plane].map(|weight| weight / ranges[plane])),
        })
    }

    #[inline]
    fn rgb(&self, samples: [f32; 3]) -> [f32; 3] {
        let [first, second, third] = [0, 1, 2].map(|plane| samples[plane] - self.zeros[plane]);
        [0, 1, 2].map(|channel| first * self.steps[0][channel] + second * self.steps[1][channel] + third * self.steps[2][channel])
    }
}
