//! Colour quantization for GIF.
//!
//! The colours start as one cluster. The cluster with the largest squared error is split at the mean of its widest channel, until
//! the palette is full or the remaining error is invisible. Simple images therefore get small palettes, which compress better.
//! There is no dithering, because its noise defeats both LZW and the comparison of frames.

pub type Rgb = [u8; 3];

/// The index that every palette reserves for transparency.
pub const TRANSPARENT: u8 = 0;
/// The number of colours in a full palette.
pub const COLORS_MAX: usize = 255;
/// A cluster is not split if its mean squared error is below this, which is 2 of 255 in each channel.
const CLUSTER_ERROR_MAX: f64 = 12.0;
/// A cluster is split regardless if it adds this much to the mean squared error of the image. This keeps large areas accurate.
const IMAGE_ERROR_MAX: f64 = 0.02;
const SAMPLES_MAX: usize = 1 << 17;
const CACHE_BITS: u32 = 14;
/// 2^32 divided by the golden ratio. Its multiples are evenly spread and have no short period.
const GOLDEN: u32 = 0x9e37_79b9;

/// Returns the squared Euclidean distance.
#[inline]
pub fn distance(one: Rgb, other: Rgb) -> u32 {
    let square = |channel: usize| u32::from(one[channel].abs_diff(other[channel])).pow(2);
    square(0) + square(1) + square(2)
}

/// Returns an even sample of `colors` of bounded size, which is all of them if they are few.
pub fn sample(colors: impl Iterator<Item = Rgb>) -> Vec<Rgb> {
    let (mut samples, mut phase, mut threshold) = (Vec::new(), 0u32, u32::MAX);
    colors.for_each(|color| {
        phase = phase.wrapping_add(GOLDEN);
        if phase <= threshold {
            samples.push(color);
        }
        if samples.len() == SAMPLES_MAX {
            samples = samples.iter().copied().step_by(2).collect();
            threshold /= 2;
        }
    });
    samples
}

/// A colour table with a nearest-colour search.
pub struct Palette {
    /// Sorted by green. The index of a colour in the file is its position plus one.
    colors: Vec<Rgb>,
    /// Recent results, as red, green, blue and index. An empty slot has the index [`TRANSPARENT`].
    cache: Vec<[u8; 4]>,
}

impl Palette {
    /// Chooses at least one and at most `colors_max` colours. The samples are reordered.
    pub fn new(samples: &mut [Rgb], colors_max: usize) -> Palette {
        let image_error_max = IMAGE_ERROR_MAX * samples.len() as f64;
        let is_coarse =
            |cluster: &Cluster<'_>| cluster.error > image_error_max.min(CLUSTER_ERROR_MAX * cluster.colors.len() as f64);
        let mut clusters = vec![Cluster::new(samples)];
        while clusters.len() < colors_max.min(COLORS_MAX) {
            let coarse = clusters.iter().enumerate().filter(|(_, cluster)| is_coarse(cluster));
            let Some((worst, _)) = coarse.max_by(|one, other| one.1.error.total_cmp(&other.1.error)) else {
                break;
            };
            let halves = clusters.swap_remove(worst).split();
            clusters.extend(halves);
        }
        let mut colors: Vec<Rgb> = clusters
            .iter()
            .map(|cluster| cluster.mean.map(|mean| mean.round() as u8))
            .collect();
        colors.sort_unstable_by_key(|color| color[1]);
        Palette {
            colors,
            cache: vec![[TRANSPARENT; 4]; 1 << CACHE_BITS],
        }
    }

    /// Returns the colour table for the file.
    pub fn table(&self) -> Vec<u8> {
        [&[0; 3][..], self.colors.as_flattened()].concat()
    }

    /// Returns the index and value of the colour that is closest to `color`.
    #[inline]
    pub fn nearest(&mut self, color: Rgb) -> (u8, Rgb) {
        let [red, green, blue] = color;
        let slot = (u32::from_le_bytes([red, green, blue, 0]).wrapping_mul(GOLDEN) >> (32 - CACHE_BITS)) as usize;
        let [key @ .., mut index] = self.cache[slot];
        if index == TRANSPARENT || key != color {
            index = self.search(color) as u8 + 1;
            self.cache[slot] = [red, green, blue, index];
        }
        (index, self.colors[usize::from(index) - 1])
    }

    /// Returns the sum of the squared errors of `samples`.
    pub fn error(&mut self, samples: &[Rgb]) -> u64 {
        samples
            .iter()
            .map(|color| u64::from(distance(*color, self.nearest(*color).1)))
            .sum()
    }

    /// Searches outwards from the same green, until the difference in green alone exceeds the best distance.
    fn search(&self, color: Rgb) -> usize {
        let start = self.colors.partition_point(|entry| entry[1] < color[1]);
        let mut best = (u32::MAX, 0);
        let mut visit = |position: usize| {
            let entry = self.colors[position];
            best = best.min((distance(entry, color), position));
            u32::from(entry[1].abs_diff(color[1])).pow(2) < best.0
        };
        (start..self.colors.len()).all(&mut visit);
        (0..start).rev().all(&mut visit);
        best.1
    }
}

struct Cluster<'a> {
    colors: &'a mut [Rgb],
    mean: [f64; 3],
    /// The sum of the squared distances from the mean.
    error: f64,
    widest_channel: usize,
}

impl<'a> Cluster<'a> {
    fn new(colors: &'a mut [Rgb]) -> Cluster<'a> {
        let (mut sums, mut squares) = ([0u64; 3], [0u64; 3]);
        for color in &*colors {
            for (channel, value) in color.iter().enumerate() {
                sums[channel] += u64::from(*value);
                squares[channel] += u64::from(*value).pow(2);
            }
        }
        let mean = sums.map(|sum| sum as f64 / colors.len().max(1) as f64);
        let errors = [0, 1, 2].map(|channel| squares[channel] as f64 - sums[channel] as f64 * mean[channel]);
        Cluster {
            colors,
            mean,
            error: errors.iter().sum(),
            widest_channel: (0..3)
                .max_by(|one, other| errors[*one].total_cmp(&errors[*other]))
                .unwrap_or(0),
        }
    }

    /// Splits a cluster that has at least two distinct colours.
    fn split(self) -> [Cluster<'a>; 2] {
        let (channel, colors) = (self.widest_channel, self.colors);
        let (threshold, mut below) = (self.mean[channel] as u8, 0);
        for index in 0..colors.len() {
            if colors[index][channel] <= threshold {
                colors.swap(index, below);
                below += 1;
            }
        }
        let (low, high) = colors.split_at_mut(below);
        [Cluster::new(low), Cluster::new(high)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(count: u32) -> impl Iterator<Item = Rgb> {
        (0..count).map(|number| {
            let [_, color @ ..] = number.wrapping_mul(number).wrapping_mul(GOLDEN).to_le_bytes();
            color
        })
    }

    #[test]
    fn few_distinct_colours_are_exact() {
        let colors: Vec<Rgb> = noise(40).collect();
        let mut palette = Palette::new(&mut colors.repeat(9), COLORS_MAX);
        assert_eq!((palette.error(&colors), palette.colors.len()), (0, 40));
        assert_eq!(Palette::new(&mut [], COLORS_MAX).nearest([9; 3]), (1, [0; 3]));
    }

    #[test]
    fn search_finds_the_nearest_colour() {
        let mut palette = Palette::new(&mut noise(2000).collect::<Vec<_>>(), 100);
        assert_eq!(palette.table().len(), 3 * 101);
        for color in noise(3000).chain(noise(3000)) {
            let least = palette.colors.iter().map(|entry| distance(*entry, color)).min();
            assert_eq!(Some(distance(palette.nearest(color).1, color)), least);
        }
    }

    #[test]
    fn sample_is_bounded_and_even() {
        let samples = sample((0..600_000).map(|number| [u8::from(number < 150_000); 3]));
        let early = samples.iter().filter(|color| color[0] == 1).count();
        assert!(samples.len() < SAMPLES_MAX && (4 * early).abs_diff(samples.len()) < 1000);
    }
}
