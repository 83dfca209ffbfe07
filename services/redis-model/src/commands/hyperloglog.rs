//! HyperLogLog. A sketch is a string in the format of Redis, so both estimate the same count and read each other's values.
//!
//! The string has a header of 16 bytes: `HYLL`, the encoding, three unused bytes, and a cached count in little-endian order, whose
//! highest bit marks it as stale. The 16,384 registers follow. The *dense* encoding packs them into six bits each, lowest bit
//! first. The *sparse* encoding is a sequence of runs:
//!
//! | Bits | Run |
//! |---|---|
//! | `00nnnnnn` | n + 1 zeros |
//! | `01nnnnnn nnnnnnnn` | n + 1 zeros |
//! | `1vvvvvnn` | n + 1 registers with the value v + 1 |
//!
//! The cached count is always written as stale and never read, so that `PFCOUNT` needs no commit.

use bytes::Bytes;

use crate::Reply;
use crate::context::{Context, Outcome};
use crate::value::{Kind, Value};

const NOT_A_SKETCH: &str = "WRONGTYPE Key is not a valid HyperLogLog string value.";
const CORRUPT: &str = "INVALIDOBJ Corrupted HLL object detected";

/// The low bits of an element's hash select its register.
const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The other bits of the hash. A register holds the highest number of their trailing zeros, plus one.
const RANK_BITS: usize = 64 - INDEX_BITS as usize;
const HEADER_BYTES: usize = 16;
const DENSE_BYTES: usize = HEADER_BYTES + REGISTERS * 6 / 8;
/// The default of Redis's `hll-sparse-max-bytes`.
const SPARSE_BYTES_MAX: usize = 3000;
const SPARSE_VALUE_MAX: u8 = 32;
/// No valid sketch is longer: each run has at least one register and at most two bytes.
const SKETCH_BYTES_MAX: u64 = (HEADER_BYTES + 2 * REGISTERS) as u64;

struct Sketch {
    registers: Vec<u8>,
    /// True if a dense sketch was merged into this one.
    is_dense: bool,
}

pub fn pfadd(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let mut sketch = Sketch::empty();
    let old = sketch.merge_key(cx, &args[1])?;
    let mut is_changed = old.is_none();
    for element in &args[2..] {
        is_changed |= sketch.add(element);
    }
    if is_changed {
        sketch.save(cx, &args[1], old)?;
    }
    Ok(Reply::Integer(i64::from(is_changed)))
}

pub fn pfcount(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    cx.prefetch(&args[1..])?;
    let mut sketch = Sketch::empty();
    for name in &args[1..] {
        sketch.merge_key(cx, name)?;
    }
    Ok(Reply::Integer(sketch.estimate()))
}

pub fn pfmerge(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    cx.prefetch(&args[1..])?;
    let mut sketch = Sketch::empty();
    let old = sketch.merge_key(cx, &args[1])?;
    for name in &args[2..] {
        sketch.merge_key(cx, name)?;
    }
    sketch.save(cx, &args[1], old)?;
    Ok(Reply::OK)
}

impl Sketch {
    fn empty() -> Sketch {
        Sketch {
            registers: vec![0; REGISTERS],
            is_dense: false,
        }
    }

    /// Merges the sketch of a key into this one, and returns the key's value.
    fn merge_key(&mut self, cx: &mut Context<'_>, name: &Bytes) -> Outcome<Option<Value>> {
        let Some(value) = cx.open(name, Kind::String)? else {
            return Ok(None);
        };
        // One byte more than a sketch can have is enough to reject a longer string.
        let data = value.substring(cx, 0..value.len.min(SKETCH_BYTES_MAX + 1))?;
        self.merge(&data)?;
        Ok(Some(value))
    }

    /// Stores the sketch, and keeps the expiry of the `old` value.
    fn save(&self, cx: &mut Context<'_>, name: &Bytes, old: Option<Value>) -> Outcome<()> {
        let mut value = old.unwrap_or_else(|| Value::new(Kind::String));
        value.set_string(self.encode().into());
        cx.save(name, value)
    }

    /// Returns true if a register has changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur64a(element);
        let rank = ((hash >> INDEX_BITS) | (1_u64 << RANK_BITS)).trailing_zeros() as u8 + 1;
        let register = &mut self.registers[hash as usize % REGISTERS];
        let is_higher = rank > *register;
        *register = rank.max(*register);
        is_higher
    }

    fn merge(&mut self, data: &[u8]) -> Result<(), &'static str> {
        match data.split_first_chunk::<HEADER_BYTES>() {
            Some(([b'H', b'Y', b'L', b'L', 0, ..], packed)) if data.len() == DENSE_BYTES => {
                self.merge_dense(packed);
                Ok(())
            }
            Some(([b'H', b'Y', b'L', b'L', 1, ..], runs)) => self.merge_sparse(runs).ok_or(CORRUPT),
            _ => Err(NOT_A_SKETCH),
        }
    }

    fn merge_dense(&mut self, packed: &[u8]) {
        self.is_dense = true;
        for (registers, bytes) in self.registers.chunks_mut(4).zip(packed.chunks(3)) {
            let mut word = u32::from_le_bytes([bytes[0], bytes[1], bytes[2], 0]);
            for register in registers {
                *register = (*register).max((word & 0x3f) as u8);
                word >>= 6;
            }
        }
    }

    /// Returns `None` unless the runs cover exactly all registers.
    fn merge_sparse(&mut self, runs: &[u8]) -> Option<()> {
        let (mut bytes, mut at) = (runs.iter().copied(), 0_usize);
        while let Some(byte) = bytes.next() {
            let (value, len) = match byte >> 6 {
                0 => (0, usize::from(byte) + 1),
                1 => (0, usize::from(u16::from_be_bytes([byte & 0x3f, bytes.next()?])) + 1),
                _ => (((byte >> 2) & 0x1f) + 1, usize::from(byte & 3) + 1),
            };
            for register in self.registers.get_mut(at..at + len)? {
                *register = value.max(*register);
            }
            at += len;
        }
        (at == REGISTERS).then_some(())
    }

    fn encode(&self) -> Vec<u8> {
        self.encode_sparse().unwrap_or_else(|| self.encode_dense())
    }

    fn encode_dense(&self) -> Vec<u8> {
        let mut out = header(0);
        for registers in self.registers.chunks(4) {
            let word = registers
                .iter()
                .rfold(0_u32, |word, register| (word << 6) | u32::from(*register));
            out.extend_from_slice(&word.to_le_bytes()[..3]);
        }
        out
    }

    /// Returns `None` if the sketch must be dense.
    fn encode_sparse(&self) -> Option<Vec<u8>> {
        if self.is_dense {
            return None;
        }
        let mut out = header(1);
        for run in self.registers.chunk_by(|a, b| a == b) {
            match run[0] {
                0 if run.len() <= 64 => out.push((run.len() - 1) as u8),
                0 => out.extend_from_slice(&(0x4000_u16 | (run.len() - 1) as u16).to_be_bytes()),
                value @ 1..=SPARSE_VALUE_MAX => {
                    out.extend(run.chunks(4).map(|part| 0x80 | ((value - 1) << 2) | (part.len() - 1) as u8));
                }
                _ => return None,
            }
        }
        (out.len() <= SPARSE_BYTES_MAX).then_some(out)
    }

    /// Returns the estimate of Otmar Ertl's improved estimator. The operations have the order of Redis's, to round as it does.
    fn estimate(&self) -> i64 {
        let mut histogram = [0_u32; 64];
        for register in &self.registers {
            histogram[usize::from(*register)] += 1;
        }
        let registers = REGISTERS as f64;
        let mut sum = registers * tau((registers - f64::from(histogram[RANK_BITS + 1])) / registers);
        for count in histogram[1..=RANK_BITS].iter().rev() {
            sum = (sum + f64::from(*count)) * 0.5;
        }
        sum += registers * sigma(f64::from(histogram[0]) / registers);
        (0.5 * std::f64::consts::LOG2_E * registers * registers / sum).round() as i64
    }
}

fn header(encoding: u8) -> Vec<u8> {
    vec![b'H', b'Y', b'L', b'L', encoding, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x80]
}

/// Returns the estimator's correction for the fraction `x` of registers that are zero.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let (mut weight, mut sum) = (1.0, x);
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        (weight, sum) = (weight * 2.0, next);
    }
}

/// Returns the estimator's correction for the fraction `x` of registers that are not saturated.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }
    let (mut weight, mut sum) = (0.5, 1.0 - x);
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        (weight, sum) = (weight * 0.5, next);
    }
}

/// MurmurHash64A, with the seed of Redis.
fn murmur64a(data: &[u8]) -> u64 {
    const SEED: u64 = 0xadc8_3b19;
    const FACTOR: u64 = 0xc6a4_a793_5bd1_e995;
    let mix = |word: u64| word ^ (word >> 47);
    let mut hash = SEED ^ (data.len() as u64).wrapping_mul(FACTOR);
    for block in data.chunks(8) {
        let mut word = block.iter().rfold(0_u64, |word, byte| (word << 8) | u64::from(*byte));
        if block.len() == 8 {
            word = mix(word.wrapping_mul(FACTOR)).wrapping_mul(FACTOR);
        }
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    mix(mix(hash).wrapping_mul(FACTOR))
}
