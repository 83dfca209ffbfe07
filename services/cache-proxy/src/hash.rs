//! Key hashes. Each returns the same value as twemproxy's, so that a pool can switch between the two without moving keys.
//!
//! Some of twemproxy's hashes sign-extend bytes above 0x7f, as C does on x86. `signed` reproduces that.

use md5::{Digest as _, Md5};
use serde::{Deserialize, Serialize};

/// Which hash a pool uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hash {
    OneAtATime,
    Md5,
    Crc16,
    Crc32,
    Crc32a,
    #[serde(rename = "fnv1_64")]
    Fnv1_64,
    #[default]
    #[serde(rename = "fnv1a_64")]
    Fnv1a64,
    #[serde(rename = "fnv1_32")]
    Fnv1_32,
    #[serde(rename = "fnv1a_32")]
    Fnv1a32,
    Murmur,
    Hsieh,
    Jenkins,
}

impl Hash {
    /// Every hash.
    pub const ALL: [Hash; 12] = [
        Hash::OneAtATime,
        Hash::Md5,
        Hash::Crc16,
        Hash::Crc32,
        Hash::Crc32a,
        Hash::Fnv1_64,
        Hash::Fnv1a64,
        Hash::Fnv1_32,
        Hash::Fnv1a32,
        Hash::Murmur,
        Hash::Hsieh,
        Hash::Jenkins,
    ];

    /// Hashes `key`. An empty key has hash 0 with every function.
    pub fn of(self, key: &[u8]) -> u32 {
        if key.is_empty() {
            return 0;
        }
        match self {
            Hash::OneAtATime => one_at_a_time(key),
            Hash::Md5 => md5_part(&md5(key), 0),
            Hash::Crc16 => crc16(key),
            // libmemcached truncates it this way.
            Hash::Crc32 => (crc32(key) >> 16) & 0x7fff,
            Hash::Crc32a => crc32(key),
            Hash::Fnv1_64 => fnv1_64(key),
            Hash::Fnv1a64 => fnv1a_64(key),
            Hash::Fnv1_32 => key
                .iter()
                .fold(FNV_32_INIT, |hash, byte| hash.wrapping_mul(FNV_32_PRIME) ^ signed(*byte)),
            Hash::Fnv1a32 => key
                .iter()
                .fold(FNV_32_INIT, |hash, byte| (hash ^ signed(*byte)).wrapping_mul(FNV_32_PRIME)),
            Hash::Murmur => murmur2(key),
            Hash::Hsieh => hsieh(key),
            Hash::Jenkins => jenkins(key),
        }
    }
}

const FNV_64_INIT: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_64_PRIME: u64 = 0x100_0000_01b3;
const FNV_32_INIT: u32 = 2_166_136_261;
const FNV_32_PRIME: u32 = 16_777_619;

fn signed(byte: u8) -> u32 {
    i32::from(byte as i8) as u32
}

fn fnv1_64(key: &[u8]) -> u32 {
    key.iter().fold(FNV_64_INIT, |hash, byte| {
        hash.wrapping_mul(FNV_64_PRIME) ^ i64::from(*byte as i8) as u64
    }) as u32
}

/// Only the low 32 bits of the result are used, so the computation is done in 32 bits.
fn fnv1a_64(key: &[u8]) -> u32 {
    let step = |hash: u32, byte: &u8| (hash ^ signed(*byte)).wrapping_mul(FNV_64_PRIME as u32);
    // The compiler unrolls the fixed-size blocks.
    let (blocks, rest) = key.as_chunks::<8>();
    let hash = blocks
        .iter()
        .fold(FNV_64_INIT as u32, |hash, block| block.iter().fold(hash, step));
    rest.iter().fold(hash, step)
}

fn one_at_a_time(key: &[u8]) -> u32 {
    let mut hash = 0u32;
    for byte in key {
        hash = hash.wrapping_add(signed(*byte));
        hash = hash.wrapping_add(hash << 10);
        hash ^= hash >> 6;
    }
    hash = hash.wrapping_add(hash << 3);
    hash ^= hash >> 11;
    hash.wrapping_add(hash << 15)
}

fn murmur2(key: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let length = key.len() as u32;
    let mut hash = 0xdead_beef_u32.wrapping_mul(length) ^ length;
    let (words, tail) = key.as_chunks::<4>();
    for word in words {
        let mut k = u32::from_le_bytes(*word).wrapping_mul(M);
        k ^= k >> 24;
        hash = hash.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !tail.is_empty() {
        for (at, byte) in tail.iter().enumerate() {
            hash ^= u32::from(*byte) << (8 * at);
        }
        hash = hash.wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ (hash >> 15)
}

/// Paul Hsieh's SuperFastHash, with a seed of 0 instead of the key length.
fn hsieh(key: &[u8]) -> u32 {
    let half = |low: u8, high: u8| u32::from(u16::from_le_bytes([low, high]));
    let xor_left = |hash: u32, bits: u32| hash ^ (hash << bits);
    let add_right = |hash: u32, bits: u32| hash.wrapping_add(hash >> bits);
    let (words, tail) = key.as_chunks::<4>();
    let hash = words.iter().fold(0u32, |hash, &[a, b, c, d]| {
        add_right(xor_left(hash.wrapping_add(half(a, b)), 16) ^ (half(c, d) << 11), 11)
    });
    let hash = match *tail {
        [a, b, c] => add_right(xor_left(hash.wrapping_add(half(a, b)), 16) ^ (signed(c) << 18), 11),
        [a, b] => add_right(xor_left(hash.wrapping_add(half(a, b)), 11), 17),
        [a] => add_right(xor_left(hash.wrapping_add(u32::from(a)), 10), 1),
        _ => hash,
    };
    [(3, 5), (4, 17), (25, 6)]
        .into_iter()
        .fold(hash, |hash, (left, right)| add_right(xor_left(hash, left), right))
}

/// Bob Jenkins's lookup3 (`hashlittle`), with a seed of 13.
fn jenkins(key: &[u8]) -> u32 {
    let mut state = [0xdead_beef_u32.wrapping_add(key.len() as u32).wrapping_add(13); 3];
    let mut blocks = key.chunks(12).peekable();
    while let Some(block) = blocks.next() {
        for (at, byte) in block.iter().enumerate() {
            state[at / 4] = state[at / 4].wrapping_add(u32::from(*byte) << (8 * (at % 4)));
        }
        // Each round updates one word from the word before it.
        if blocks.peek().is_some() {
            for (round, bits) in [4, 6, 8, 16, 19, 4].into_iter().enumerate() {
                let [word, next, previous] = [round % 3, (round + 1) % 3, (round + 2) % 3];
                state[word] = state[word].wrapping_sub(state[previous]) ^ state[previous].rotate_left(bits);
                state[previous] = state[previous].wrapping_add(state[next]);
            }
        } else {
            for (round, bits) in [14, 11, 25, 16, 4, 14, 24].into_iter().enumerate() {
                let [word, previous] = [(round + 2) % 3, (round + 1) % 3];
                state[word] = (state[word] ^ state[previous]).wrapping_sub(state[previous].rotate_left(bits));
            }
        }
    }
    state[2]
}

/// Returns the MD5 digest of `bytes`.
pub fn md5(bytes: &[u8]) -> [u8; 16] {
    Md5::digest(bytes).into()
}

/// Returns little-endian word `part` (0 to 3) of a digest.
pub fn md5_part(digest: &[u8; 16], part: usize) -> u32 {
    let (words, _) = digest.as_chunks::<4>();
    words.get(part).map_or(0, |word| u32::from_le_bytes(*word))
}

static CRC16_TABLE: [u16; 256] = crc16_table();
static CRC32_TABLE: [u32; 256] = crc32_table();

const fn crc16_table() -> [u16; 256] {
    let mut table = [0u16; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 != 0 { (crc << 1) ^ 0x1021 } else { crc << 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

const fn crc32_table() -> [u32; 256] {
    let mut table = [0u32; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 != 0 { (crc >> 1) ^ 0xedb8_8320 } else { crc >> 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

/// twemproxy uses a 32-bit register, so the result has more than 16 bits.
fn crc16(key: &[u8]) -> u32 {
    key.iter().fold(0u32, |crc, byte| {
        (crc << 8) ^ u32::from(CRC16_TABLE[usize::from((crc >> 8) as u8 ^ *byte)])
    })
}

fn crc32(key: &[u8]) -> u32 {
    !key.iter()
        .fold(!0u32, |crc, byte| (crc >> 8) ^ CRC32_TABLE[usize::from(crc as u8 ^ *byte)])
}

/// The number of slots in a Redis Cluster.
pub const SLOTS: usize = 16_384;

/// Returns the Redis Cluster slot of `key`. If the key has a non-empty `{tag}`, only the tag is hashed.
pub fn slot(key: &[u8]) -> u16 {
    let key = tagged(key, (b'{', b'}'));
    let crc = key.iter().fold(0u16, |crc, byte| {
        (crc << 8) ^ CRC16_TABLE[usize::from((crc >> 8) as u8 ^ *byte)]
    });
    crc % SLOTS as u16
}

/// Returns the part of `key` between the first `open` and the next `close`. Returns the whole key if that part is missing or
/// empty.
pub fn tagged(key: &[u8], (open, close): (u8, u8)) -> &[u8] {
    let part = memchr::memchr(open, key).and_then(|start| {
        let rest = key.get(start + 1..)?;
        rest.get(..memchr::memchr(close, rest)?)
    });
    match part {
        Some(part) if !part.is_empty() => part,
        _ => key,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_those_of_the_cluster() {
        // From the cluster specification: CRC16 of "123456789" is 0x31c3.
        assert_eq!(slot(b"123456789"), 0x31c3);
        assert_eq!(slot(b"foo"), 12182);
        assert_eq!(slot(b"{user1000}.following"), slot(b"user1000"));
        assert_eq!(slot(b"foo{}{bar}"), slot_of_all(b"foo{}{bar}"));
        assert_eq!(slot(b"foo{{bar}}zap"), slot(b"{bar"));
    }

    fn slot_of_all(key: &[u8]) -> u16 {
        (crc16(key) & 0xffff) as u16 % SLOTS as u16
    }

    #[test]
    fn known_values() {
        assert_eq!(crc32(b"123456789"), 0xcbf4_3926);
        // The 64-bit FNV-1a of "a" is af63dc4c8601ec8c, of which the low half is kept.
        assert_eq!(Hash::Fnv1a64.of(b"a"), 0x8601_ec8c);
        assert_eq!(Hash::Fnv1a32.of(b"a"), 0xe40c_292c);
        assert_eq!(Hash::OneAtATime.of(b"a"), 0xca2e_9442);
        assert_eq!(Hash::Md5.of(b""), 0);
    }
}
