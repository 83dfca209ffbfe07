//! The syntax of `--case`.

use std::fmt;
use std::str::FromStr;

use anyhow::{Result, anyhow, bail, ensure};
use base::ByteSize;
use clap::ValueEnum;

use super::keys::KEY_BYTES;

const CORE_STEPS: &str = "c+b+a+f+d+e+put";

#[derive(Clone, Debug)]
pub struct Case {
    pub is_txn: bool,
    pub value: ByteSize,
    pub size: ByteSize,
    pub stores: u64,
    pub compare: bool,
    pub rounds: usize,
    pub steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Run(Workload),
    Uncached,
    Cost,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    #[value(skip)]
    Load,
    A,
    B,
    C,
    D,
    E,
    F,
    Put,
    Hot,
    Sustained,
}

impl Workload {
    pub fn name(self) -> String {
        format!("{self:?}")
    }
}

impl Case {
    pub fn record_bytes(&self) -> u64 {
        KEY_BYTES + self.value.0
    }

    pub fn records(&self) -> u64 {
        self.size.0 / self.record_bytes()
    }
}

/// The sizes are relative to the default block cache: within it, and ten times as large, with and without the page cache.
pub fn defaults() -> Vec<Case> {
    let mut cases = Vec::new();
    for data in [
        "api=raw,value=1KiB",
        "api=raw,value=100B",
        "api=txn,value=1KiB",
        "api=txn,value=100B",
    ] {
        cases.push(format!("{data},stores=3,rounds=3"));
        cases.push(format!("{data},size=2560MiB,run={CORE_STEPS}+cost+uncached+{CORE_STEPS}"));
    }
    let others = [
        "api=txn,value=100B,size=1MiB,stores=3,run=hot",
        "size=1GiB,run=a+cost+sustained",
        "size=10GiB,run=a+cost",
    ];
    let all = cases.iter().map(String::as_str).chain(others);
    all.map(|case| case.parse().expect("the defaults are valid")).collect()
}

impl FromStr for Case {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Case> {
        let mut case = Case {
            is_txn: false,
            value: ByteSize::kib(1),
            size: ByteSize::mib(100),
            stores: 1,
            compare: true,
            rounds: 1,
            steps: steps(CORE_STEPS)?,
        };
        for setting in text.split(',') {
            let size = |text: &str| text.parse::<ByteSize>().map_err(|error| anyhow!("{setting}: {error}"));
            match setting.split_once('=') {
                Some(("api", api @ ("raw" | "txn"))) => case.is_txn = api == "txn",
                Some(("value", value)) => case.value = size(value)?,
                Some(("size", value)) => case.size = size(value)?,
                Some(("stores", stores @ ("1" | "3"))) => case.stores = stores.parse()?,
                Some(("compare", compare)) => case.compare = compare.parse()?,
                Some(("rounds", rounds)) => case.rounds = rounds.parse()?,
                Some(("run", list)) => case.steps = steps(list)?,
                _ => bail!("invalid setting {setting:?}"),
            }
        }
        ensure!(
            (1..=64 << 10).contains(&case.value.0),
            "value={}: expected 1B to 64KiB",
            case.value
        );
        ensure!(case.rounds % 2 == 1, "rounds={}: expected an odd number", case.rounds);
        ensure!(case.records() >= 100, "size={}: expected at least 100 records", case.size);
        ensure!(
            case.is_txn || !case.steps.contains(&Step::Run(Workload::Hot)),
            "the step hot requires api=txn"
        );
        Ok(case)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let api = if self.is_txn { "txn" } else { "raw" };
        let stores = if self.stores == 1 { "store" } else { "stores" };
        write!(f, "{api}, {} of {} values, {} {stores}", self.size, self.value, self.stores)
    }
}

fn steps(list: &str) -> Result<Vec<Step>> {
    let step = |name| match name {
        "uncached" => Ok(Step::Uncached),
        "cost" => Ok(Step::Cost),
        _ => Workload::from_str(name, true)
            .map(Step::Run)
            .map_err(|_| anyhow!("unknown step {name:?}")),
    };
    list.split_terminator('+').map(step).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_parsed_and_validated() {
        let case: Case = "api=txn,value=100B,size=1GiB,run=e+cost".parse().unwrap();
        assert_eq!(case.to_string(), "txn, 1GiB of 100B values, 1 store");
        assert_eq!(case.steps, [Step::Run(Workload::E), Step::Cost]);
        assert_eq!(defaults().len(), 11);
        for invalid in [
            "api=sql",
            "size=1KiB",
            "value=0B",
            "run=g",
            "run=hot",
            "stores=2",
            "rounds=0",
            "size",
        ] {
            assert!(invalid.parse::<Case>().is_err(), "{invalid}");
        }
    }
}
