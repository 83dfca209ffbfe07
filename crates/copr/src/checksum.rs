//! `ADMIN CHECKSUM`: the XOR of the CRC-64 of every pair.

use std::time::Duration;

use crc::{CRC_64_XZ, Crc, Table};
use prost::Message;

use crate::job::Consumer;
use crate::scan::Pairs;
use crate::{Error, Result, tipb};

/// Go calls this polynomial ECMA.
static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

pub struct Checksum {
    /// After a restore, keys are summed with the prefix that they had in the backup.
    rule: tipb::ChecksumRewriteRule,
    sum: tipb::ChecksumResponse,
}

impl Checksum {
    pub fn new(request: tipb::ChecksumRequest) -> Result<Checksum> {
        if request.algorithm != 0 {
            return Err(Error::unsupported(format!("checksum algorithm {}", request.algorithm)));
        }
        Ok(Checksum {
            rule: request.rule.unwrap_or_default(),
            sum: Default::default(),
        })
    }
}

impl Consumer for Checksum {
    fn consume(&mut self, pairs: &Pairs, _: Duration) -> Result<()> {
        for pair in pairs.iter() {
            let suffix = pair.key.strip_prefix(self.rule.new_prefix.as_slice());
            let suffix =
                suffix.ok_or_else(|| Error::malformed("checksum request: a key lacks the prefix of the rewrite rule"))?;
            let mut digest = CRC.digest();
            for part in [&self.rule.old_prefix, suffix, pair.value] {
                digest.update(part);
                self.sum.total_bytes += part.len() as u64;
            }
            self.sum.checksum ^= digest.finalize();
            self.sum.total_kvs += 1;
        }
        Ok(())
    }

    fn memory_bytes(&self) -> usize {
        0
    }

    fn finish(&mut self) -> Result<Vec<u8>> {
        Ok(self.sum.encode_to_vec())
    }
}
