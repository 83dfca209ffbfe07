//! Maps hashes to servers: ketama (compatible with twemproxy and libmemcached), modula and random.

use serde::{Deserialize, Serialize};

use crate::hash::{md5, md5_part};

/// How keys are spread over servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Distribution {
    /// Consistent hashing: removing a server moves only its own keys.
    #[default]
    Ketama,
    /// Hash modulo the sum of weights.
    Modula,
    /// Any server.
    Random,
}

/// The points of a server of average weight. Each MD5 digest yields four.
const POINTS_PER_SERVER: f32 = 160.0;

/// A server on the ring.
#[derive(Clone, Debug)]
pub struct Member {
    /// The name that its points are hashed from.
    pub name: String,
    pub weight: u32,
    /// The index that a lookup returns.
    pub index: u16,
}

/// A ketama ring, or a table in which each server has as many entries as its weight.
#[derive(Clone, Debug)]
pub enum Ring {
    /// The points in hash order, each with its member's index.
    Points(Points),
    Wheel(Vec<u16>),
    /// Like `Wheel`, but looked up with a random number instead of the hash.
    Random(Vec<u16>),
}

impl Ring {
    /// Builds the ring of `members`, in the given order.
    pub fn new(distribution: Distribution, members: &[Member]) -> Ring {
        match distribution {
            Distribution::Ketama => Ring::Points(Points::new(ketama(members))),
            Distribution::Modula => Ring::Wheel(wheel(members)),
            Distribution::Random => Ring::Random(wheel(members)),
        }
    }

    /// Returns true if lookups take a random number instead of a hash.
    pub fn is_random(&self) -> bool {
        matches!(self, Ring::Random(_))
    }

    /// Returns the index of the member that owns `hash`, or `None` if there are no members.
    pub fn find(&self, hash: u32) -> Option<u16> {
        match self {
            Ring::Points(points) => points.find(hash),
            Ring::Wheel(entries) | Ring::Random(entries) => {
                let at = (hash as usize).checked_rem(entries.len())?;
                entries.get(at).copied()
            }
        }
    }
}

/// The points of a ring, and an index by the high bits of the hash, so that almost every lookup reads one memory location.
#[derive(Clone, Debug)]
pub struct Points {
    /// Sorted by hash.
    points: Vec<(u32, u16)>,
    /// Indexed by the high bits of a hash. There are one to two times as many as points.
    parts: Vec<Part>,
    /// The shift that leaves the high bits of a hash.
    shift: u32,
}

/// The owners of the hashes that have the same high bits.
#[derive(Clone, Copy, Debug)]
struct Part {
    /// The last hash that belongs to `first`.
    end: u32,
    /// If this is [`SEVERAL`], the points must be searched, starting at index `end`.
    first: u16,
    second: u16,
}

/// Marks a part with more than two owners.
const SEVERAL: u16 = u16::MAX;

impl Points {
    fn new(points: Vec<(u32, u16)>) -> Points {
        let bits = (usize::BITS - points.len().leading_zeros()).clamp(1, 20);
        let mut ring = Points {
            points,
            parts: Vec::new(),
            shift: u32::BITS - bits,
        };
        ring.parts = (0..1u32 << bits).filter_map(|high| ring.part(high << ring.shift)).collect();
        ring
    }

    /// Builds the part that begins at the hash `start`. Returns `None` if the ring is empty.
    fn part(&self, start: u32) -> Option<Part> {
        let last = start + (!0 >> (u32::BITS - self.shift));
        let position = |hash| self.points.partition_point(|(value, _)| *value < hash);
        // Each point owns the hashes up to its value. The first point after the part owns the remainder.
        let within = self.points.get(position(start)..position(last))?;
        let (first, second) = (self.search(start)?, self.search(last)?);
        let is_first = |point: &&(u32, u16)| point.1 == first;
        let end = within.iter().take_while(is_first).last().map_or(last, |(value, _)| *value);
        let are_two = within.iter().skip_while(is_first).all(|(_, owner)| *owner == second);
        let (end, first) = if are_two {
            (end, first)
        } else {
            (position(start) as u32, SEVERAL)
        };
        Some(Part { end, first, second })
    }

    /// Returns the owner of the first point at or after `hash`, wrapping around at the end.
    fn search(&self, hash: u32) -> Option<u16> {
        let at = self.points.partition_point(|(value, _)| *value < hash);
        self.points.get(at).or_else(|| self.points.first()).map(|(_, owner)| *owner)
    }

    /// Like [`Points::search`], but uses the index.
    fn find(&self, hash: u32) -> Option<u16> {
        let part = self.parts.get((hash >> self.shift) as usize)?;
        if part.first == SEVERAL {
            let next = self.points.iter().skip(part.end as usize).find(|(value, _)| *value >= hash);
            return next.or(self.points.first()).map(|(_, owner)| *owner);
        }
        Some(if hash <= part.end { part.first } else { part.second })
    }
}

fn wheel(members: &[Member]) -> Vec<u16> {
    members
        .iter()
        .flat_map(|member| std::iter::repeat_n(member.index, member.weight as usize))
        .collect()
}

/// The arithmetic is in single precision, as twemproxy's is: it decides how many points a weight gets.
fn ketama(members: &[Member]) -> Vec<(u32, u16)> {
    let total: u32 = members.iter().map(|member| member.weight).sum();
    let mut points = Vec::new();
    for member in members {
        let share = member.weight as f32 / total as f32;
        let digests = (share * POINTS_PER_SERVER / 4.0 * members.len() as f32 + 1e-10).floor() as u32;
        for number in 0..digests {
            let digest = md5(format!("{}-{number}", member.name).as_bytes());
            points.extend((0..4).map(|part| (md5_part(&digest, part), member.index)));
        }
    }
    points.sort_by_key(|(value, _)| *value);
    points
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hash::Hash;

    fn members(count: u16) -> Vec<Member> {
        (0..count)
            .map(|index| Member {
                name: format!("10.0.0.{index}:6379"),
                weight: 1,
                index,
            })
            .collect()
    }

    #[test]
    fn removing_a_server_moves_only_its_keys() {
        let all = members(5);
        let before = Ring::new(Distribution::Ketama, &all);
        let after = Ring::new(Distribution::Ketama, &all[..4]);
        for number in 0..10_000 {
            let hash = Hash::Fnv1a64.of(format!("key:{number}").as_bytes());
            let old = before.find(hash).expect("there are members");
            if old != 4 {
                assert_eq!(after.find(hash), Some(old));
            }
        }
    }

    #[test]
    fn the_index_agrees_with_binary_search() {
        let sorted = ketama(&members(7));
        let points = Points::new(sorted.clone());
        let edges = sorted
            .iter()
            .flat_map(|(value, _)| [value.wrapping_sub(1), *value, value.wrapping_add(1)]);
        let boundaries =
            (0..points.parts.len() as u32).flat_map(|high| [high << points.shift, (high << points.shift).wrapping_sub(1)]);
        for hash in edges.chain(boundaries) {
            assert_eq!(points.find(hash), points.search(hash), "{hash}");
        }
        let several = points.parts.iter().filter(|part| part.first == SEVERAL).count();
        assert!((1..points.parts.len() / 5).contains(&several), "{several}");
    }

    #[test]
    fn weights_count() {
        let mut all = members(2);
        all[1].weight = 3;
        for distribution in [Distribution::Ketama, Distribution::Modula] {
            let ring = Ring::new(distribution, &all);
            let hits = (0..10_000)
                .filter(|number| ring.find(Hash::Md5.of(format!("key:{number}").as_bytes())) == Some(1))
                .count();
            assert!((6_800..8_200).contains(&hits), "{distribution:?}: {hits}");
        }
    }

    #[test]
    fn no_member_no_server() {
        assert_eq!(Ring::new(Distribution::Ketama, &[]).find(7), None);
        assert_eq!(Ring::new(Distribution::Modula, &[]).find(7), None);
    }
}
