//! Shrink-on-load: averages squares of pixels while a decoder produces rows, so that the full image is never in memory.

/// Shrinks rows of interleaved 8-bit samples without alpha. The squares at the right and bottom edges may be smaller.
pub struct Shrinker {
    channels: usize,
    factor: usize,
    /// The column sums of the pending rows. Even a square of 8 by 8 bytes fits in 16 bits.
    sums: Vec<u16>,
    pending_rows: usize,
    samples: Vec<u8>,
}

impl Shrinker {
    /// Creates a shrinker for an image with 1, 3 or 4 channels. `factor` is at most 8.
    pub fn new((width, height): (u32, u32), channels: usize, factor: u32) -> Shrinker {
        assert!(matches!(channels, 1 | 3 | 4) && (1..=8).contains(&factor));
        Shrinker {
            channels,
            factor: factor as usize,
            sums: vec![0; width as usize * channels],
            pending_rows: 0,
            samples: Vec::with_capacity(width.div_ceil(factor) as usize * height.div_ceil(factor) as usize * channels),
        }
    }

    /// Adds the next row. Samples beyond the width of the image are ignored.
    pub fn push(&mut self, row: &[u8]) {
        self.sums
            .iter_mut()
            .zip(row)
            .for_each(|(sum, sample)| *sum += u16::from(*sample));
        self.pending_rows += 1;
        if self.pending_rows == self.factor {
            self.flush();
        }
    }

    /// Returns the samples of the shrunk image.
    pub fn finish(mut self) -> Vec<u8> {
        if self.pending_rows > 0 {
            self.flush();
        }
        self.samples
    }

    fn flush(&mut self) {
        match self.channels {
            1 => self.average::<1>(),
            3 => self.average::<3>(),
            _ => self.average::<4>(),
        }
        self.sums.fill(0);
        self.pending_rows = 0;
    }

    fn average<const CHANNELS: usize>(&mut self) {
        let (columns, rows) = (self.sums.as_chunks::<CHANNELS>().0, self.pending_rows);
        // Constant sizes let the compiler unroll the sums and replace the division by a shift.
        let done = match (self.factor, rows) {
            (2, 2) => average_squares::<CHANNELS, 2>(columns, &mut self.samples),
            (4, 4) => average_squares::<CHANNELS, 4>(columns, &mut self.samples),
            (8, 8) => average_squares::<CHANNELS, 8>(columns, &mut self.samples),
            _ => 0,
        };
        for edge in columns[done..].chunks(self.factor) {
            self.samples.extend(mean(edge, rows));
        }
    }
}

/// Appends the means of all complete squares, and returns the number of columns that they cover.
fn average_squares<const CHANNELS: usize, const SIDE: usize>(columns: &[[u16; CHANNELS]], samples: &mut Vec<u8>) -> usize {
    let (squares, start) = (columns.as_chunks::<SIDE>().0, samples.len());
    samples.resize(start + squares.len() * CHANNELS, 0);
    for (pixel, square) in samples[start..].as_chunks_mut::<CHANNELS>().0.iter_mut().zip(squares) {
        *pixel = mean(square, SIDE);
    }
    squares.len() * SIDE
}

#[inline(always)]
fn mean<const CHANNELS: usize>(columns: &[[u16; CHANNELS]], rows: usize) -> [u8; CHANNELS] {
    let area = (columns.len() * rows) as u16;
    let mut totals = [area / 2; CHANNELS];
    for column in columns {
        totals.iter_mut().zip(column).for_each(|(total, sum)| *total += sum);
    }
    totals.map(|total| (total / area) as u8)
}
