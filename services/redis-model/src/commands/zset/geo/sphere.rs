//! Points and areas on the Earth, and their scores.
//!
//! The map is a grid of 2^26 columns and as many rows. A score interleaves the bits of a column and a row, so each *cell* of a
//! coarser grid is one range of scores. A search reads the few cells that cover its area, and tests every point in them.

use std::f64::consts::PI;
use std::ops::Range;

const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
const GRID_BITS: u32 = 26;
const GRID_LINES: f64 = (1 << GRID_BITS) as f64;
const LONGITUDE: Axis = Axis(180.0);
/// The limit of the Web Mercator projection.
const LATITUDE: Axis = Axis(85.051_128_78);
/// The most cells that cover an area on one side of the antimeridian. Each can cost a request.
const CELLS_MAX: u64 = 9;

/// A position in degrees.
#[derive(Clone, Copy, Debug)]
pub struct Point {
    pub longitude: f64,
    pub latitude: f64,
}

/// An area around a center, in meters.
#[derive(Clone, Copy, Debug)]
pub enum Shape {
    Circle { radius: f64 },
    Box { width: f64, height: f64 },
}

/// A coordinate that extends this many degrees to either side of zero.
#[derive(Clone, Copy)]
struct Axis(f64);

impl Axis {
    /// Returns the column or row. As in Redis, the upper limit itself has one beyond the grid.
    fn index(self, degrees: f64) -> u64 {
        ((degrees.clamp(-self.0, self.0) + self.0) / (2.0 * self.0) * GRID_LINES) as u64
    }

    fn center(self, index: u64) -> f64 {
        let edge = |index: u64| index as f64 / GRID_LINES * (2.0 * self.0) - self.0;
        ((edge(index) + edge(index + 1)) / 2.0).min(self.0)
    }
}

impl Point {
    pub fn of_score(score: f64) -> Point {
        let even_bits = |bits: u64| (0..32).fold(0, |index, bit| index | ((bits >> (2 * bit)) & 1) << bit);
        Point {
            longitude: LONGITUDE.center(even_bits(score as u64 >> 1)),
            latitude: LATITUDE.center(even_bits(score as u64)),
        }
    }

    pub fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE.0 && self.latitude.abs() <= LATITUDE.0
    }

    pub fn score(self) -> u64 {
        interleave(LONGITUDE.index(self.longitude), LATITUDE.index(self.latitude))
    }

    /// Returns the standard geohash, whose rows reach the poles. A score has too few bits for the last of its 11 characters.
    pub fn geohash(self) -> Vec<u8> {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = interleave(LONGITUDE.index(self.longitude), Axis(90.0).index(self.latitude));
        let digit = |place: u32| DIGITS[(bits >> (2 * GRID_BITS - 5 * place)) as usize % DIGITS.len()];
        (1..=10).map(digit).chain(*b"0").collect()
    }

    /// Returns the great-circle distance, by the haversine formula.
    pub fn meters_to(self, other: Point) -> f64 {
        let (from, to) = (self.latitude.to_radians(), other.latitude.to_radians());
        let north = ((to - from) / 2.0).sin();
        let east = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        2.0 * EARTH_RADIUS_METERS * (north * north + from.cos() * to.cos() * east * east).sqrt().min(1.0).asin()
    }
}

impl Shape {
    pub fn contains(self, center: Point, point: Point) -> bool {
        match self {
            Shape::Circle { radius } => center.meters_to(point) <= radius,
            Shape::Box { width, height } => {
                let corner = Point {
                    latitude: point.latitude,
                    ..center
                };
                center.meters_to(corner) <= height / 2.0 && corner.meters_to(point) <= width / 2.0
            }
        }
    }

    /// Returns disjoint, ascending ranges that contain the score of every point in the area.
    pub fn cover(self, center: Point) -> Vec<Range<u64>> {
        let [east, north] = match self {
            Shape::Circle { radius } => [radius; 2],
            Shape::Box { width, height } => [width / 2.0, height / 2.0],
        }
        .map(|meters| (meters / EARTH_RADIUS_METERS).min(PI));
        let north = north.to_degrees();
        // The area spans the most degrees of longitude where it is nearest to a pole.
        let narrowest = (center.latitude.abs() + north).min(LATITUDE.0).to_radians().cos();
        let east = 2.0 * ((east / 2.0).sin() / narrowest).min(1.0).asin().to_degrees();
        let rows = [-north, north].map(|offset| LATITUDE.index(center.latitude + offset));
        let mut ranges = Vec::new();
        for longitude in [-360.0, 0.0, 360.0].map(|turn| center.longitude + turn) {
            if longitude.abs() - east <= LONGITUDE.0 {
                ranges.extend(cells([-east, east].map(|offset| LONGITUDE.index(longitude + offset)), rows));
            }
        }
        ranges.sort_unstable_by_key(|range| range.start);
        ranges.dedup_by(|next, kept| {
            let touches = next.start <= kept.end;
            if touches {
                kept.end = kept.end.max(next.end);
            }
            touches
        });
        ranges
    }
}

/// Returns the scores of the smallest cells that cover a rectangle, given its first and last column and row.
fn cells(columns: [u64; 2], rows: [u64; 2]) -> impl Iterator<Item = Range<u64>> {
    let count = |[first, last]: [u64; 2], shift: u32| (last >> shift) - (first >> shift) + 1;
    // A score beyond the grid loses its last bit in a double, so a cell has at least four.
    let shift = (1..GRID_BITS)
        .find(|shift| count(columns, *shift) * count(rows, *shift) <= CELLS_MAX)
        .unwrap_or(GRID_BITS);
    let indexes = move |[first, last]: [u64; 2]| first >> shift..=last >> shift;
    let cells = indexes(columns).flat_map(move |column| indexes(rows).map(move |row| interleave(column, row)));
    cells.map(move |cell| cell << (2 * shift)..(cell + 1) << (2 * shift))
}

fn interleave(column: u64, row: u64) -> u64 {
    let spread = |index: u64| (0..=GRID_BITS).fold(0, |bits, bit| bits | ((index >> bit) & 1) << (2 * bit));
    spread(column) << 1 | spread(row)
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    #[test]
    fn the_cover_has_every_point_of_an_area_also_at_the_edges_of_the_map() {
        let (mut random, mut inside) = (SmallRng::seed_from_u64(1), 0);
        for _ in 0..10_000 {
            let degrees = 10f64.powf(random.random_range(-5.0..2.5));
            let mut near = |point: Point, degrees: f64| Point {
                longitude: (point.longitude + random.random_range(-degrees..degrees) + 180.0).rem_euclid(360.0) - 180.0,
                latitude: (point.latitude + random.random_range(-degrees..degrees)).clamp(-LATITUDE.0, LATITUDE.0),
            };
            let center = near(
                Point {
                    longitude: 180.0,
                    latitude: 0.0,
                },
                95.0,
            );
            let (score, radius) = (near(center, degrees).score(), degrees * 70_000.0);
            for shape in [
                Shape::Circle { radius },
                Shape::Box {
                    width: radius,
                    height: 3.0 * radius,
                },
            ] {
                if shape.contains(center, Point::of_score(score as f64)) {
                    inside += 1;
                    let covering = shape.cover(center).into_iter().filter(|range| range.contains(&score));
                    assert_eq!(covering.count(), 1, "{shape:?} around {center:?}, score {score}");
                }
            }
        }
        assert!(inside > 5000, "{inside}");
    }
}
