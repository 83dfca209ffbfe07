//! The syntax of `--case`, the default cases, and their targets. Ratios are to release 0.5.0.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, anyhow, bail, ensure};
use base::ByteSize;

use super::records::{KEY_BYTES, Read};
use crate::compare::results::{Figure, Targets};
use crate::report::Target::{AtLeast, AtMost};
use crate::values::Kind;

pub const DEFAULTS: [&str; 5] = [
    "api=raw",
    "api=txn",
    "api=raw,values=random",
    "api=txn,values=random",
    "volume=limited,reads=off",
];

#[derive(Clone)]
pub struct Case {
    pub is_txn: bool,
    pub values: Kind,
    /// The size of all keys and values.
    pub size: ByteSize,
    pub is_in_key_order: bool,
    /// Whether the volume has the limits of a cloud volume.
    pub is_limited: bool,
    pub is_encrypted: bool,
    pub has_reads: bool,
}

impl Case {
    pub fn value_bytes(&self) -> u64 {
        if self.is_txn { 200 } else { 1024 }
    }

    pub fn batch_records(&self) -> u64 {
        if self.is_txn { 256 } else { 64 }
    }

    pub fn records(&self) -> u64 {
        self.size.0 / (KEY_BYTES + self.value_bytes())
    }

    pub fn load_targets(&self) -> Targets {
        match self.values {
            Kind::Random => &[(Figure::Cpu, AtMost(0.85))],
            Kind::Json if self.is_limited => &[(Figure::Throughput, AtLeast(1.6))],
            Kind::Json => &[(Figure::Cpu, AtMost(1.25)), (Figure::SstPerLiveByte, AtMost(0.6))],
        }
    }

    pub fn read_targets(&self, read: Read) -> Targets {
        match (self.values, read) {
            (Kind::Json, Read::Get | Read::Scan) => &[(Figure::Cpu, AtMost(1.25))],
            _ => &[(Figure::Cpu, AtMost(1.0))],
        }
    }

    /// Returns the goal for the bytes written per byte loaded. It holds for one size, because more data needs more compactions.
    pub fn written_max(&self) -> Option<f64> {
        let has_goal = matches!(self.values, Kind::Json) && self.size == default_size(self.is_txn);
        has_goal.then_some(if self.is_txn { 4.5 } else { 2.0 })
    }
}

impl FromStr for Case {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Case> {
        let (mut is_txn, mut values, mut size) = (false, Kind::Json, None);
        let (mut is_in_key_order, mut is_limited, mut is_encrypted, mut has_reads) = (false, false, false, true);
        for setting in text.split(',') {
            match setting.split_once('=') {
                Some(("api", api @ ("raw" | "txn"))) => is_txn = api == "txn",
                Some(("values", "json")) => values = Kind::Json,
                Some(("values", "random")) => values = Kind::Random,
                Some(("size", text)) => size = Some(text.parse::<ByteSize>().map_err(|error| anyhow!("{setting}: {error}"))?),
                Some(("order", order @ ("random" | "key"))) => is_in_key_order = order == "key",
                Some(("volume", volume @ ("limited" | "unlimited"))) => is_limited = volume == "limited",
                Some(("encryption", switch @ ("on" | "off"))) => is_encrypted = switch == "on",
                Some(("reads", switch @ ("on" | "off"))) => has_reads = switch == "on",
                _ => bail!("invalid setting {setting:?}"),
            }
        }
        let size = size.unwrap_or(default_size(is_txn));
        ensure!((16 << 20..=1 << 40).contains(&size.0), "size={size}: expected 16MiB to 1TiB");
        Ok(Case {
            is_txn,
            values,
            size,
            is_in_key_order,
            is_limited,
            is_encrypted,
            has_reads,
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let api = if self.is_txn { "Transactions" } else { "Raw" };
        let values = match self.values {
            Kind::Json => "JSON",
            Kind::Random => "incompressible",
        };
        write!(f, "{api}, {} of {} {values} values", self.size, ByteSize(self.value_bytes()))?;
        f.write_str(if self.is_in_key_order { ", in key order" } else { "" })?;
        f.write_str(if self.is_limited { ", limited volume" } else { "" })?;
        f.write_str(if self.is_encrypted { ", encrypted" } else { "" })
    }
}

/// Returns the size of 4 million transactional rows, or of 2.5 million raw values.
fn default_size(is_txn: bool) -> ByteSize {
    ByteSize::mib(if is_txn { 855 } else { 2500 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_parsed_and_only_the_default_sizes_have_a_goal_for_bytes() {
        let defaults = DEFAULTS.map(|text| text.parse::<Case>().unwrap().written_max());
        assert_eq!(defaults, [Some(2.0), Some(4.5), None, None, Some(2.0)]);
        let case: Case = "size=1GiB,api=txn,order=key,encryption=on".parse().unwrap();
        assert_eq!(
            case.to_string(),
            "Transactions, 1GiB of 200B JSON values, in key order, encrypted"
        );
        assert_eq!(case.written_max(), None);
        for invalid in ["", "size=1MiB", "size=much", "values=csv", "volume"] {
            assert!(invalid.parse::<Case>().is_err(), "{invalid}");
        }
    }
}
