//! [`Values`]: values that can be computed again from a number, so that reads can be verified without a copy of the data.

use std::fmt::Write as _;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

/// Large enough that the values of a block or of a batch rarely overlap, and that a dictionary holds only a thousandth of it.
const POOL_BYTES: usize = 16 << 20;

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Kind {
    /// Does not compress.
    Random,
    /// Orders in JSON, which LZ4 compresses to about a third.
    Json,
}

#[derive(Clone)]
pub struct Values {
    pool: Bytes,
    bytes: usize,
}

impl Values {
    pub fn new(kind: Kind, bytes: usize) -> Values {
        let (mut random, total) = (StdRng::seed_from_u64(1), POOL_BYTES + bytes);
        let pool = match kind {
            Kind::Random => {
                let mut pool = vec![0; total];
                random.fill_bytes(&mut pool);
                pool.into()
            }
            Kind::Json => orders(&mut random, total).into(),
        };
        Values { pool, bytes }
    }

    pub fn get(&self, number: u64) -> Bytes {
        let start = (number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 40) as usize % POOL_BYTES;
        self.pool.slice(start..start + self.bytes)
    }
}

fn orders(random: &mut StdRng, bytes: usize) -> String {
    let mut text = String::new();
    while text.len() < bytes {
        let ranges = [0..1_000_000_000_usize, 0..3, 1..13, 1..29, 0..24, 0..60, 0..1000, 0..100];
        let [id, status, month, day, hour, minute, euros, cents] = ranges.map(|range| random.random_range(range));
        let status = ["paid", "shipped", "pending"][status];
        let time = format!("2026-{month:02}-{day:02}T{hour:02}:{minute:02}:00Z");
        write!(
            text,
            r#"{{"order_id":{id},"status":"{status}","created_at":"{time}","currency":"EUR","amount":{euros}.{cents:02}}},"#
        )
        .expect("writing to memory");
    }
    text
}
