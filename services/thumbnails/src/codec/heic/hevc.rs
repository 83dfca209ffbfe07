//! Checks an HEVC bitstream against the size that its container declares. Limits are checked on the declared size, but the
//! decoder allocates what the sequence parameter set (SPS) specifies.

use crate::bytes::Reader;
use crate::codec::heif::{Grid, Tile};

const NAL_SPS: u8 = 33;
/// Encoders round each side up to whole coding blocks.
const PADDING_MAX: u32 = 64;
/// A still image may have a few layers.
const FRAMES_MAX: usize = 4;

pub fn is_within_declared_size(grid: &Grid<'_>) -> bool {
    grid.tiles.iter().all(|tile| check(tile, grid.tile_size).is_some())
}

fn check(tile: &Tile<'_>, declared: (u32, u32)) -> Option<()> {
    let mut frames = 0;
    let mut check_unit = |unit: &[u8]| {
        let (kind, payload) = (unit.first()? >> 1 & 63, unit.get(2..)?);
        if kind == NAL_SPS {
            let (width, height) = coded_size(payload)?;
            return (width.saturating_sub(declared.0).max(height.saturating_sub(declared.1)) <= PADDING_MAX).then_some(());
        }
        // The first bit of a slice is set if it starts a frame.
        frames += usize::from(kind < 32 && payload.first()? & 0x80 != 0);
        (frames <= FRAMES_MAX).then_some(())
    };
    // `hvcC` has 22 fixed bytes, then arrays of NAL units.
    let mut config = Reader::new(tile.config.get(22..)?);
    for _ in 0..config.u8()? {
        config.u8()?;
        for _ in 0..config.u16()? {
            let len = config.u16()?;
            check_unit(config.take(len.into())?)?;
        }
    }
    let data = tile.extents.concat();
    let mut data = Reader::new(&data);
    while let Some(len) = data.u32() {
        check_unit(data.take(len as usize)?)?;
    }
    Some(())
}

/// Reads the frame size from an SPS (ITU-T H.265, 7.3.2.2).
fn coded_size(payload: &[u8]) -> Option<(u32, u32)> {
    let unescaped = (0..payload.len()).filter(|at| !payload[..=*at].ends_with(&[0, 0, 3]));
    let mut bits = Bits(unescaped.flat_map(|at| (0..8).rev().map(move |bit| u32::from(payload[at] >> bit & 1))));
    let sub_layers = bits.read(8)? >> 1 & 7;
    // The profile takes 88 bits and the level 8. Each sub-layer has two flags that announce its own.
    bits.read(96)?;
    if sub_layers > 0 {
        let flags = bits.read(16)?;
        for layer in 0..sub_layers {
            bits.read(88 * (flags >> (15 - 2 * layer) & 1) + 8 * (flags >> (14 - 2 * layer) & 1))?;
        }
    }
    let (_id, chroma_format) = (bits.exp_golomb()?, bits.exp_golomb()?);
    bits.read(u32::from(chroma_format == 3))?;
    Some((bits.exp_golomb()?, bits.exp_golomb()?))
}

struct Bits<I>(I);

impl<I: Iterator<Item = u32>> Bits<I> {
    /// Consumes `count` bits and returns the last 32 of them.
    fn read(&mut self, count: u32) -> Option<u32> {
        (0..count).try_fold(0, |value, _| Some(value << 1 | self.0.next()?))
    }

    fn exp_golomb(&mut self) -> Option<u32> {
        let zeros = self.0.by_ref().take(31).position(|bit| bit == 1)? as u32;
        Some((1 << zeros) - 1 + self.read(zeros)?)
    }
}
