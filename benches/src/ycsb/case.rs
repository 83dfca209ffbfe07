//! The syntax of `--case`, the default cases, and their targets.

use std::fmt;
use std::str::FromStr;

use anyhow::{Context, Result, anyhow, bail, ensure};
use base::ByteSize;

use crate::compare::cluster::CACHE_BYTES;
use crate::compare::generator::{DataSet, Request};
use crate::compare::results::{Figure, NO_SLOWER, Targets};
use crate::report::Target;

/// The workloads of the comparison with TiKV, and those that have targets. The bulk load has ten times the block cache.
pub const DEFAULTS: [&str; 11] = [
    "api=txn,stores=3,run=f+a+a/paced+f/fair+a/fair+f/pessimistic+a/pessimistic",
    "api=txn,stores=3,value=100B,size=50MiB,run=",
    "stores=3,run=put+put/paced+a+b+c+e",
    "stores=3,regions=32,run=put+a",
    "size=2560MiB,keys=uniform,run=c+scan+a",
    "stores=3,regions=1000,size=32MiB,keys=uniform,run=c+put",
    "api=txn,stores=3,regions=1000,size=32MiB,keys=uniform,run=a",
    "value=100B,size=32MiB,run=compact+scan",
    "api=txn,stores=3,value=200B,size=8MiB,clients=1,run=c+f/fair",
    "stores=3,tls=on,encryption=on,run=put+a+c+e",
    "stores=3,size=1MiB,run=idle+footprint",
];

/// The records in a batch of a load, unless fewer than [`BATCHES_MIN`] such batches could be in flight.
const BATCH_RECORDS: u64 = 64;
const BATCHES_MIN: u64 = 16;
/// The mean length of a scan.
const SCAN_RECORDS: u64 = 50;

const WORKLOADS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "put", "scan", "hot", "head"];

#[derive(Clone, Debug)]
pub struct Case {
    pub data: DataSet,
    pub stores: u64,
    /// The exact number of regions, if it is fixed.
    pub regions: Option<u64>,
    /// The memory limit of the store.
    pub memory: Option<ByteSize>,
    /// Replaces `--clients`.
    pub clients: Option<u64>,
    pub has_tls: bool,
    pub is_encrypted: bool,
    pub steps: Vec<Step>,
    size: ByteSize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Run(Request),
    /// An open loop at half the throughput that the same request has reached in an earlier step.
    Paced(Request),
    /// The number of passes over the data set.
    Overwrite(u64),
    Consume,
    Compact,
    Uncached,
    Idle,
    Footprint,
    SlowLeader,
}

impl Case {
    /// Returns the size of this many records on all stores together.
    pub fn stored_bytes(&self, records: u64) -> f64 {
        (records * self.data.record_bytes() * self.stores) as f64
    }

    /// Returns the records in a batch of a load.
    pub fn batch_records(&self, in_flight: ByteSize) -> u64 {
        (in_flight.0 / BATCHES_MIN / self.data.record_bytes()).clamp(1, BATCH_RECORDS)
    }

    /// Returns how many clients can run a workload with these bytes in flight. More would only lengthen a queue in the store.
    pub fn clients_max(&self, workload: &str, in_flight: ByteSize) -> u64 {
        let records = match workload {
            "load" => self.batch_records(in_flight),
            "e" | "scan" => SCAN_RECORDS,
            _ => 1,
        };
        (in_flight.0 / (records * self.data.record_bytes())).max(1)
    }

    pub fn load_targets(&self) -> Targets {
        if self.has_uncached_kib_values() {
            &[(Figure::Cpu, Target::AtMost(1.15))]
        } else {
            NO_SLOWER
        }
    }

    pub fn targets(&self, request: &Request) -> Targets {
        let has_many_regions = self.regions == Some(1000);
        match (self.data.is_txn, request.workload) {
            _ if request.rate > 0.0 => &[(Figure::P99, Target::AtMost(1.0)), (Figure::Cpu, Target::AtMost(1.0))],
            (_, "c") if has_many_regions => &[(Figure::Cpu, Target::AtMost(0.4)), (Figure::P99, Target::AtMost(0.5))],
            (_, "put") | (true, "a") if has_many_regions => &[(Figure::Cpu, Target::AtMost(0.6))],
            (_, "c") if self.has_uncached_kib_values() => &[(Figure::Cpu, Target::AtMost(0.7))],
            (_, "e" | "scan") if self.has_uncached_kib_values() => &[(Figure::Cpu, Target::AtMost(0.25))],
            (_, "e" | "scan") if self.size.0 < CACHE_BYTES && !self.has_tls => &[(Figure::Cpu, Target::AtMost(0.8))],
            _ => NO_SLOWER,
        }
    }

    fn has_uncached_kib_values(&self) -> bool {
        self.data.value_bytes == 1024 && self.size.0 >= 10 * CACHE_BYTES
    }
}

impl Step {
    /// Returns what the step adds to the names of later results. It is empty unless the step changes the data or its place.
    pub fn suffix(self) -> &'static str {
        match self {
            Step::Overwrite(_) => ", overwritten",
            Step::Consume => ", after 50,000 items",
            Step::Compact => ", compacted",
            Step::Uncached => ", uncached",
            Step::Run(_) | Step::Paced(_) | Step::Idle | Step::Footprint | Step::SlowLeader => "",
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
    name += match request.commit {
        "async" => ", async commit",
        "2pc" => ", 2PC",
        _ => "",
    };
    if request.rate > 0.0 {
        name += &format!(", at {} per second", request.rate);
    }
    name
}

impl FromStr for Case {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Case> {
        let (mut is_txn, mut is_uniform, mut stores) = (false, false, 1);
        let (mut value, mut size, mut run) = (ByteSize::kib(1), ByteSize::mib(100), "c+b+a+f+d+e+put");
        let (mut regions, mut memory, mut clients) = (None, None, None);
        let (mut has_tls, mut is_encrypted) = (false, false);
        for setting in text.split(',') {
            let bytes = |text: &str| text.parse::<ByteSize>().map_err(|error| anyhow!("{setting}: {error}"));
            match setting.split_once('=') {
                Some(("api", api @ ("raw" | "txn"))) => is_txn = api == "txn",
                Some(("keys", keys @ ("zipfian" | "uniform"))) => is_uniform = keys == "uniform",
                Some(("value", text)) => value = bytes(text)?,
                Some(("size", text)) => size = bytes(text)?,
                Some(("stores", count @ ("1" | "3"))) => stores = count.parse()?,
                Some(("regions", count)) => regions = Some(number(count, 1000)?),
                Some(("memory", text)) => memory = Some(bytes(text)?),
                Some(("clients", count)) => clients = Some(number(count, 10_000)?),
                Some(("tls", switch @ ("on" | "off"))) => has_tls = switch == "on",
                Some(("encryption", switch @ ("on" | "off"))) => is_encrypted = switch == "on",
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
        check_order(&steps)?;
        ensure!(memory.is_none() || stores == 1, "memory requires stores=1");
        ensure!(
            !steps.contains(&Step::SlowLeader) || (stores, regions) == (3, Some(1)),
            "the step slow-leader requires stores=3,regions=1"
        );
        Ok(Case {
            data,
            stores,
            regions,
            memory,
            clients,
            has_tls,
            is_encrypted,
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
        write!(f, "{api}, {size} of {value} values, {keys}, {} {stores}", self.stores)?;
        if let Some(regions) = self.regions {
            write!(f, ", {regions} {}", if regions == 1 { "region" } else { "regions" })?;
        }
        if let Some(clients) = self.clients {
            write!(f, ", {clients} {}", if clients == 1 { "client" } else { "clients" })?;
        }
        f.write_str(if self.has_tls { ", TLS" } else { "" })?;
        f.write_str(if self.is_encrypted { ", encrypted" } else { "" })?;
        self.memory.map_or(Ok(()), |memory| write!(f, ", {memory} of memory"))
    }
}

fn step(text: &str, is_txn: bool) -> Result<Step> {
    let mut parts = text.split('/');
    let workload = match (text, text.split_once('/')) {
        ("uncached", _) => return Ok(Step::Uncached),
        ("idle", _) => return Ok(Step::Idle),
        ("footprint", _) => return Ok(Step::Footprint),
        ("consume", _) => return Ok(Step::Consume),
        ("compact", _) => return Ok(Step::Compact),
        ("slow-leader", _) => return Ok(Step::SlowLeader),
        ("overwrite", _) => return Ok(Step::Overwrite(1)),
        (_, Some(("overwrite", passes))) => return number(passes, 100).map(Step::Overwrite),
        _ => parts
            .next()
            .and_then(|name| WORKLOADS.into_iter().find(|known| *known == name)),
    };
    let plain = Request::new(workload.with_context(|| format!("unknown step {text:?}"))?);
    let (mut request, mut rate, mut is_paced) = (plain, 0.0, false);
    for option in parts {
        match option {
            "pessimistic" => request.locking = "pessimistic",
            "fair" => request.locking = "fair",
            "async" => request.commit = "async",
            "2pc" => request.commit = "2pc",
            "paced" => is_paced = true,
            _ if option.starts_with(|c: char| c.is_ascii_digit()) => rate = number(option, 10_000_000)? as f64,
            _ => bail!("unknown option {option:?} in the step {text:?}"),
        }
    }
    ensure!(
        is_txn || (request == plain && request.workload != "hot"),
        "the step {text} requires api=txn"
    );
    ensure!(!is_paced || rate == 0.0, "the step {text} has two rates");
    Ok(if is_paced {
        Step::Paced(request)
    } else {
        Step::Run(Request { rate, ..request })
    })
}

fn check_order(steps: &[Step]) -> Result<()> {
    for part in steps.split(|step| !step.suffix().is_empty()) {
        let is_repeated = (1..part.len()).any(|index| part[..index].contains(&part[index]));
        ensure!(!is_repeated, "a step is repeated; use --rounds instead");
    }
    for (index, step) in steps.iter().enumerate() {
        if let Step::Paced(request) = step {
            let has_peak = steps[..index].contains(&Step::Run(*request));
            ensure!(has_peak, "a paced step must follow the same step without `/paced`");
        }
    }
    Ok(())
}

fn number(text: &str, max: u64) -> Result<u64> {
    let number = text.parse::<u64>().ok().filter(|number| (1..=max).contains(number));
    number.with_context(|| format!("invalid number {text:?}: expected 1 to {max}"))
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
        for valid in DEFAULTS
            .into_iter()
            .chain(["run=c+uncached+c", "run=head+consume+head+compact+head"])
        {
            assert!(valid.parse::<Case>().is_ok(), "{valid}");
        }
        for invalid in "api=sql size=1KiB value=0B run=g run=hot run=a/fair run=a+a api=txn,run=a/b stores=2 size".split(' ') {
            assert!(invalid.parse::<Case>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn only_large_values_get_smaller_batches_and_fewer_clients() {
        let limits = |text: &str, in_flight| {
            let case: Case = text.parse().unwrap();
            let clients = ["load", "scan", "put"].map(|workload| case.clients_max(workload, in_flight).min(64));
            (case.batch_records(in_flight), clients)
        };
        assert_eq!(limits("value=1KiB", ByteSize::mib(8)), (64, [64, 64, 64]));
        assert_eq!(limits("value=64KiB", ByteSize::mib(8)), (7, [18, 2, 64]));
        assert_eq!(limits("value=64KiB", ByteSize(0)), (1, [1, 1, 1]));
    }

    #[test]
    fn rates_regions_and_memory_are_parsed_and_validated() {
        let case: Case = "regions=32,memory=256MiB,run=put+put/paced+put/500+overwrite/3"
            .parse()
            .unwrap();
        assert!(case.to_string().ends_with("1 store, 32 regions, 256MiB of memory"));
        let put = Request::new("put");
        let fixed = Request { rate: 500.0, ..put };
        assert_eq!(
            case.steps,
            [Step::Run(put), Step::Paced(put), Step::Run(fixed), Step::Overwrite(3)]
        );
        assert_eq!(name(&fixed), "Put, at 500 per second");
        let invalid = "run=put/paced+put run=a+put/paced run=put/0 run=put/5+put/5/paced run=overwrite/0 regions=0 \
                       stores=3,memory=1GiB stores=3,run=slow-leader tls=yes encryption";
        for invalid in invalid.split(' ') {
            assert!(invalid.parse::<Case>().is_err(), "{invalid}");
        }
    }
}
