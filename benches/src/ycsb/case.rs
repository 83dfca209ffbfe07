//! The syntax of `--case`, the default cases, and their targets.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::ByteSize;

use crate::compare::generator::{DataSet, Request};
use crate::compare::results::{Figure, NO_SLOWER, Targets};
use crate::report::Target;

/// The workloads of the comparison with TiKV, and pessimistic transactions. The bulk load has ten times the block cache.
pub const DEFAULTS: [&str; 4] = [
    "api=txn,stores=3,run=f+a+f/fair+a/fair+f/pessimistic+a/pessimistic",
    "api=txn,stores=3,value=100B,size=50MiB,run=",
    "stores=3,run=put+a+b+c+e",
    "size=2560MiB,keys=uniform,run=c+a",
];

const WORKLOADS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "put", "hot"];

#[derive(Clone, Debug)]
pub struct Case {
    pub data: DataSet,
    pub stores: u64,
    pub steps: Vec<Step>,
    size: ByteSize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Run(Request),
    Uncached,
    Footprint,
}

impl Case {
    pub fn load_targets(&self) -> Targets {
        match (self.data.is_txn, self.data.value_bytes) {
            (true, 100) => &[(Figure::Cpu, Target::AtMost(0.65))],
            (false, _) if self.size >= ByteSize::gib(2) => &[(Figure::Throughput, Target::AtLeast(1.5))],
            _ => NO_SLOWER,
        }
    }

    pub fn targets(&self, request: &Request) -> Targets {
        match (self.data.is_txn, request.workload, request.locking) {
            _ if self.data.is_uniform => NO_SLOWER,
            (true, "f", "optimistic") => &[(Figure::Cpu, Target::AtMost(0.5))],
            (true, "a", "optimistic") => &[(Figure::Cpu, Target::AtMost(0.65))],
            (true, "a" | "f", _) => &[(Figure::P99, Target::AtMost(0.5))],
            (false, "put", _) => &[(Figure::P99, Target::AtMost(0.333))],
            _ => NO_SLOWER,
        }
    }
}

/// Returns a name such as `F, fair locking`.
pub fn name(request: &Request) -> String {
    let (first, rest) = request.workload.split_at(1);
    let mut name = first.to_uppercase() + rest;
    if request.locking != "optimistic" {
        name += &format!(", {} locking", request.locking);
    }
    match request.commit {
        "async" => name + ", async commit",
        "2pc" => name + ", 2PC",
        _ => name,
    }
}

impl FromStr for Case {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Case> {
        let (mut is_txn, mut is_uniform, mut stores) = (false, false, 1);
        let (mut value, mut size, mut run) = (ByteSize::kib(1), ByteSize::mib(100), "c+b+a+f+d+e+put");
        for setting in text.split(',') {
            let bytes = |text: &str| text.parse::<ByteSize>().map_err(|error| anyhow!("{setting}: {error}"));
            match setting.split_once('=') {
                Some(("api", api @ ("raw" | "txn"))) => is_txn = api == "txn",
                Some(("keys", keys @ ("zipfian" | "uniform"))) => is_uniform = keys == "uniform",
                Some(("value", text)) => value = bytes(text)?,
                Some(("size", text)) => size = bytes(text)?,
                Some(("stores", count @ ("1" | "3"))) => stores = count.parse()?,
                Some(("run", list)) => run = list,
                _ => bail!("invalid setting {setting:?}"),
            }
        }
        ensure!((1..=64 << 10).contains(&value.0), "value={value}: expected 1B to 64KiB");
        let data = DataSet {
            is_txn,
            is_uniform,
            ..DataSet::of_size(size.0, value.0)
        };
        ensure!(data.records >= 100, "size={size}: expected at least 100 records");
        let steps: Vec<_> = run
            .split_terminator('+')
            .map(|text| step(text, is_txn))
            .collect::<Result<_>>()?;
        for part in steps.split(|step| *step == Step::Uncached) {
            let is_repeated = (1..part.len()).any(|index| part[..index].contains(&part[index]));
            ensure!(!is_repeated, "run={run}: a step is repeated; use --rounds instead");
        }
        Ok(Case {
            data,
            stores,
            steps,
            size,
        })
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let api = if self.data.is_txn { "Transactions" } else { "Raw" };
        let keys = if self.data.is_uniform { "uniform" } else { "Zipfian" };
        let stores = if self.stores == 1 { "store" } else { "stores" };
        let (size, value) = (self.size, ByteSize(self.data.value_bytes));
        write!(f, "{api}, {size} of {value} values, {keys}, {} {stores}", self.stores)
    }
}

fn step(text: &str, is_txn: bool) -> Result<Step> {
    let mut parts = text.split('/');
    let workload = match parts.next() {
        _ if text == "uncached" => return Ok(Step::Uncached),
        _ if text == "footprint" => return Ok(Step::Footprint),
        name => WORKLOADS.into_iter().find(|known| name == Some(known)),
    };
    let mut request = Request::new(workload.with_context(|| format!("unknown step {text:?}"))?);
    for option in parts {
        request = match option {
            "pessimistic" => request.with_locking("pessimistic"),
            "fair" => request.with_locking("fair"),
            "async" => request.with_commit("async"),
            "2pc" => request.with_commit("2pc"),
            _ => bail!("unknown option {option:?} in the step {text:?}"),
        };
    }
    ensure!(
        is_txn || !(text == "hot" || text.contains('/')),
        "the step {text} requires api=txn"
    );
    Ok(Step::Run(request))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cases_are_parsed_and_validated() {
        let case: Case = "api=txn,value=100B,size=1GiB,run=f/fair/2pc+footprint".parse().unwrap();
        assert_eq!(case.to_string(), "Transactions, 1GiB of 100B values, Zipfian, 1 store");
        let request = Request::new("f").with_locking("fair").with_commit("2pc");
        assert_eq!(case.steps, [Step::Run(request), Step::Footprint]);
        assert_eq!(name(&request), "F, fair locking, 2PC");
        for valid in DEFAULTS.into_iter().chain(["run=c+uncached+c"]) {
            assert!(valid.parse::<Case>().is_ok(), "{valid}");
        }
        for invalid in "api=sql size=1KiB value=0B run=g run=hot run=a/fair run=a+a api=txn,run=a/b stores=2 size".split(' ') {
            assert!(invalid.parse::<Case>().is_err(), "{invalid}");
        }
    }
}
