//! Progressive JPEG (T.81, annex G). Each scan adds a band of coefficients to all blocks, or refines a band by one bit.
//!
//! Only the needed coefficients of each block are stored. For the others, one bit records whether they are nonzero, because later
//! scans cannot be parsed without that.

use super::huffman::{Bits, HuffmanTable};
use super::{COEFFICIENT_MAX, File, Layout, Plane, Scan, ZIGZAG_TO_4X4, last_needed_index};
use crate::bytes::Reader;

/// The limit on scans. Each scan costs as much as the first, and normal files have about ten.
const SCANS_MAX: usize = 100;
/// The largest successive approximation bit position.
const BIT_POSITION_MAX: u32 = 13;

/// Decodes all scans, starting with `first`. `reader` must be at the start of that scan's entropy-coded data.
pub(super) fn planes<'a>(file: &mut File, layout: &Layout, first: Scan<'a>, mut reader: Reader<'a>) -> Option<Vec<Plane>> {
    let mut components: Vec<Blocks> = (0..file.components.len()).map(|at| Blocks::new(file, layout, at)).collect();
    let mut scan = first;
    for _ in 0..SCANS_MAX {
        if !is_valid(&scan, file) {
            return None;
        }
        let read = if is_needed(&scan, layout) {
            read(file, layout, &mut components, &scan)?
        } else {
            next_marker(scan.bytes)?
        };
        reader.take(read)?;
        match file.read(&mut reader)? {
            Some(next) => scan = next,
            None => return finish(file, layout, &components),
        }
    }
    None
}

/// Returns true if the scan parameters are valid (T.81, G.1.1.1) and its Huffman tables are defined.
fn is_valid(scan: &Scan<'_>, file: &File) -> bool {
    let (start, end) = scan.band;
    let is_first = scan.before == 0;
    let has_tables = match (start, &scan.parts[..]) {
        (0, parts) => parts
            .iter()
            .all(|(_, table, _)| !is_first || matches!(file.firsts.get(*table), Some(Some(_)))),
        (_, [(.., table)]) => matches!(file.others.get(*table), Some(Some(_))),
        _ => false,
    };
    let is_band = start <= end && end <= 63 && (start > 0 || end == 0);
    has_tables && is_band && scan.left <= BIT_POSITION_MAX && (is_first || scan.before == scan.left + 1)
}

/// Returns true if the scan, or a later scan that depends on it, has needed coefficients.
fn is_needed(scan: &Scan<'_>, layout: &Layout) -> bool {
    scan.band.0 == 0 || layout.side > 1
}

fn next_marker(bytes: &[u8]) -> Option<usize> {
    bytes
        .windows(2)
        .position(|pair| pair[0] == 0xff && !matches!(pair[1], 0 | 0xd0..=0xd7))
}

/// The blocks of a component.
struct Blocks {
    across: usize,
    side: usize,
    /// The width and height in blocks, excluding the blocks that only pad MCUs.
    own: (usize, usize),
    /// The stored coefficients, block by block.
    coefficients: Vec<i16>,
    /// For each block, a bit mask of its nonzero coefficients by zigzag index.
    nonzero: Vec<u64>,
    /// The number of low bits still missing from each coefficient, or 255 if no scan has covered it.
    missing_bits: [u8; 64],
}

impl Blocks {
    fn new(file: &File, layout: &Layout, at: usize) -> Blocks {
        let ((across, down), side) = (layout.shapes[at], layout.side);
        let (across_max, down_max) = layout.shapes[0];
        let own = |length: u32, own: usize, max: usize| (length as usize * own).div_ceil(max).div_ceil(8);
        let (width, height) = (layout.units.0 * across, layout.units.1 * down);
        Blocks {
            across: width,
            side,
            own: (own(file.width, across, across_max), own(file.height, down, down_max)),
            coefficients: vec![0; width * height * side * side],
            // The masks are not needed if only DC coefficients are decoded.
            nonzero: vec![0; if side > 1 { width * height } else { 0 }],
            missing_bits: [255; 64],
        }
    }

    /// Returns the index of a coefficient in `coefficients`, if it is stored.
    #[inline(always)]
    fn place(&self, block: usize, coefficient: usize) -> Option<usize> {
        let place = usize::from(*ZIGZAG_TO_4X4.get(coefficient)?);
        let (row, column) = (place / 4, place % 4);
        (row < self.side && column < self.side).then(|| (block * self.side + row) * self.side + column)
    }

    #[inline(always)]
    fn set(&mut self, block: usize, coefficient: usize, value: i32) {
        if let Some(stored) = self
            .place(block, coefficient)
            .and_then(|place| self.coefficients.get_mut(place))
        {
            *stored = value.clamp(-COEFFICIENT_MAX, COEFFICIENT_MAX) as i16;
        }
    }

    /// Adds a refinement bit to the magnitude of a nonzero coefficient.
    #[inline(always)]
    fn refine(&mut self, block: usize, coefficient: usize, bit: i32) {
        if let Some(stored) = self
            .place(block, coefficient)
            .and_then(|place| self.coefficients.get_mut(place))
            && i32::from(*stored) & bit == 0
        {
            let step = if *stored < 0 { -bit } else { bit };
            *stored = (i32::from(*stored) + step).clamp(-COEFFICIENT_MAX, COEFFICIENT_MAX) as i16;
        }
    }
}

/// Decodes a scan and returns the length of its data in bytes.
fn read(file: &File, layout: &Layout, components: &mut [Blocks], scan: &Scan<'_>) -> Option<usize> {
    let (start, end) = scan.band;
    let is_first = scan.before == 0;
    for (component, ..) in &scan.parts {
        for missing_bits in &mut components[*component].missing_bits[start..=end] {
            let expected = if is_first { 255 } else { scan.before as u8 };
            if std::mem::replace(missing_bits, scan.left as u8) != expected {
                return None;
            }
        }
    }
    let mut bits = Bits::new(scan.bytes);
    if start > 0 {
        let [(component, _, table)] = scan.parts[..] else {
            return None;
        };
        let codes = file.others.get(table)?.as_ref()?;
        let band = Band {
            start,
            end,
            left: scan.left,
        };
        band.read(&mut bits, codes, &mut components[component], is_first, file.restart)?;
    } else {
        read_dc(&mut bits, file, layout, components, scan)?;
    }
    bits.marker()?;
    Some(bits.at)
}

/// Decodes a DC scan, either the first or a refinement.
fn read_dc(bits: &mut Bits<'_>, file: &File, layout: &Layout, components: &mut [Blocks], scan: &Scan<'_>) -> Option<()> {
    let mut levels = [0i32; 4];
    let mut restarts = Restarts::new(file.restart);
    // A scan of one component proceeds block by block and omits the blocks that pad MCUs.
    let is_alone = scan.parts.len() == 1;
    let (across, down) = if is_alone {
        components[scan.parts[0].0].own
    } else {
        layout.units
    };
    for y in 0..down {
        for x in 0..across {
            if restarts.is_due(bits)? {
                levels = [0; 4];
            }
            for &(at, table, _) in &scan.parts {
                let blocks = &mut components[at];
                let (wide, high) = if is_alone { (1, 1) } else { layout.shapes[at] };
                for row in 0..high {
                    for column in 0..wide {
                        let block = (y * high + row) * blocks.across + x * wide + column;
                        let place = block * blocks.side * blocks.side;
                        bits.refill();
                        if scan.before == 0 {
                            let (_, difference) = bits.coefficient(file.firsts.get(table)?.as_ref()?)?;
                            levels[at] = (levels[at] + difference).clamp(-COEFFICIENT_MAX, COEFFICIENT_MAX);
                            blocks.set(block, 0, levels[at] << scan.left);
                        } else {
                            *blocks.coefficients.get_mut(place)? |= (bits.number(1) << scan.left) as i16;
                        }
                    }
                }
            }
        }
        if bits.is_overrun() {
            return None;
        }
    }
    Some(())
}

/// Counts MCUs until the next restart marker.
struct Restarts {
    every: u32,
    left: u32,
    number: u32,
}

impl Restarts {
    fn new(every: u32) -> Restarts {
        Restarts {
            every,
            left: every,
            number: 0,
        }
    }

    /// Returns true if a restart precedes this MCU, and consumes its marker.
    fn is_due(&mut self, bits: &mut Bits<'_>) -> Option<bool> {
        if self.every == 0 {
            return Some(false);
        }
        if self.left > 0 {
            self.left -= 1;
            return Some(false);
        }
        *bits = bits.restarted(self.number)?;
        self.number += 1;
        self.left = self.every - 1;
        Some(true)
    }
}

/// The coefficient range of an AC scan, and the number of low bits still missing after it.
struct Band {
    start: usize,
    end: usize,
    left: u32,
}

/// Returns a mask of the bits in `start..end`.
fn mask(start: usize, end: usize) -> u64 {
    let below = |end: usize| if end >= 64 { u64::MAX } else { (1 << end) - 1 };
    below(end) & !below(start)
}

impl Band {
    fn read(&self, bits: &mut Bits<'_>, codes: &HuffmanTable, blocks: &mut Blocks, is_first: bool, restart: u32) -> Option<()> {
        let mut restarts = Restarts::new(restart);
        // The EOB run: the number of following blocks without new coefficients.
        let mut run = 0u32;
        for y in 0..blocks.own.1 {
            for x in 0..blocks.own.0 {
                if restarts.is_due(bits)? {
                    run = 0;
                }
                let block = y * blocks.across + x;
                run = if !is_first {
                    self.refine_ac(bits, codes, blocks, block, run)?
                } else if run > 0 {
                    run - 1
                } else {
                    self.first_ac(bits, codes, blocks, block)?
                };
            }
            if bits.is_overrun() {
                return None;
            }
        }
        Some(())
    }

    /// Decodes a block of the band's first scan. Returns the remaining EOB run.
    #[inline(always)]
    fn first_ac(&self, bits: &mut Bits<'_>, codes: &HuffmanTable, blocks: &mut Blocks, block: usize) -> Option<u32> {
        let mut at = self.start;
        let mut nonzero = 0;
        let mut run = 0;
        while at <= self.end {
            bits.refill();
            let (advance, value) = bits.coefficient(codes)?;
            if advance == 0 {
                run = (1 << value) - 1 + bits.number(value as u32);
                break;
            }
            at += advance - 1;
            if value == 0 {
                at += 1;
                continue;
            }
            if at > self.end {
                return None;
            }
            nonzero |= 1 << at;
            if at <= last_needed_index(blocks.side) {
                blocks.set(block, at, value << self.left);
            }
            at += 1;
        }
        *blocks.nonzero.get_mut(block)? |= nonzero;
        Some(run)
    }

    /// Decodes a block of a refinement scan, which has one more bit for each nonzero coefficient and may add new ones. Returns
    /// the remaining EOB run.
    #[inline(always)]
    fn refine_ac(
        &self,
        bits: &mut Bits<'_>,
        codes: &HuffmanTable,
        blocks: &mut Blocks,
        block: usize,
        mut run: u32,
    ) -> Option<u32> {
        let mut at = self.start;
        let old = *blocks.nonzero.get(block)?;
        let mut new = 0;
        while run == 0 && at <= self.end {
            bits.refill();
            let (advance, value) = bits.coefficient(codes)?;
            if advance == 0 {
                run = (1 << value) + bits.number(value as u32);
                break;
            }
            if value.abs() > 1 {
                return None;
            }
            // Skip the run of coefficients that are still zero, or stop at the end of the band.
            let mut free = !old & mask(at, self.end + 1);
            for _ in 1..advance {
                free &= free.wrapping_sub(1);
            }
            let place = if free == 0 {
                self.end + 1
            } else {
                free.trailing_zeros() as usize
            };
            self.corrections(bits, blocks, block, old & mask(at, place));
            if value != 0 {
                if place > self.end {
                    return None;
                }
                new |= 1 << place;
                blocks.set(block, place, value << self.left);
            }
            at = place + 1;
        }
        if run > 0 {
            self.corrections(bits, blocks, block, old & mask(at, self.end + 1));
            run -= 1;
        }
        *blocks.nonzero.get_mut(block)? |= new;
        Some(run)
    }

    /// Reads and applies one correction bit for each coefficient in `which`.
    #[inline(always)]
    fn corrections(&self, bits: &mut Bits<'_>, blocks: &mut Blocks, block: usize, which: u64) {
        let mut near = which & mask(0, last_needed_index(blocks.side) + 1);
        let mut far = (which ^ near).count_ones();
        while near != 0 {
            let coefficient = near.trailing_zeros() as usize;
            near &= near - 1;
            if bits.number(1) == 1 {
                blocks.refine(block, coefficient, 1 << self.left);
            }
        }
        while far > 0 {
            let some = far.min(16);
            bits.number(some);
            far -= some;
        }
    }
}

/// Applies the inverse DCT to the stored coefficients. A file with missing bits is left to the library, which smooths it.
fn finish(file: &File, layout: &Layout, components: &[Blocks]) -> Option<Vec<Plane>> {
    let mut planes = Vec::new();
    for (at, blocks) in components.iter().enumerate() {
        let side = blocks.side;
        let steps = file.quantizers.get(file.components[at].3)?.as_ref()?;
        let mut kept_steps = [0; 16];
        for (coefficient, step) in steps.iter().enumerate() {
            if let Some(place) = blocks.place(0, coefficient) {
                kept_steps[place] = *step;
                if blocks.missing_bits[coefficient] != 0 {
                    return None;
                }
            }
        }
        let mut plane = layout.plane(at);
        for (number, coefficients) in blocks.coefficients.chunks_exact(side * side).enumerate() {
            let mut block = [0; 17];
            for (place, (value, step)) in coefficients.iter().zip(kept_steps).enumerate() {
                block[place / side * 4 + place % side] = i32::from(*value) * step;
            }
            let (top, left) = (number / blocks.across * side, number % blocks.across * side);
            match side {
                1 => plane.put::<1>(&block, top, left),
                2 => plane.put::<2>(&block, top, left),
                _ => plane.put::<4>(&block, top, left),
            }
        }
        planes.push(plane);
    }
    Some(planes)
}
