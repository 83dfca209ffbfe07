//! Drives `ferrite ctl`, `psql` and `etcdctl`, with a process for each call.

use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use super::{Driver, Read, postgresql};
use crate::interfaces::job::{Call, Input, Work};

/// An argument can have 128 KiB.
const VALUE_BYTES_MAX: u64 = 64 << 10;

pub struct Shell {
    driver: Driver,
    address: String,
    /// The first import creates it.
    csv: PathBuf,
}

impl Shell {
    pub fn new(driver: Driver, address: &str, csv: PathBuf) -> Shell {
        Shell {
            driver,
            address: address.to_owned(),
            csv,
        }
    }

    pub fn run(&self, work: &Work, caller: u64) -> Read {
        if work.job.callers > 1 || work.job.bytes > VALUE_BYTES_MAX {
            return Ok(None);
        }
        work.inputs(caller).map(|input| self.call(&input)).sum()
    }

    fn call(&self, input: &Input<'_>) -> Read {
        let job = &input.work.job;
        if job.call == Call::Import && !self.csv.exists() {
            let mut rows = String::from("key,value\n");
            for (key, value) in input.pairs() {
                writeln!(rows, "{key},\"{}\"", str::from_utf8(&value)?.replace('"', "\"\""))?;
            }
            std::fs::write(&self.csv, rows)?;
        }
        let command = match self.driver {
            Driver::Ctl => self.ctl(input)?,
            Driver::Psql => self.psql(input),
            _ => self.etcdctl(input),
        };
        let Some(mut command) = command else { return Ok(None) };
        let output = command.stdin(Stdio::null()).output().context("start the command")?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        // The output also has keys and separators.
        let expected = job.bytes_read() / job.count;
        Ok(Some(output.stdout.len().min(expected as usize)))
    }

    fn ctl(&self, input: &Input<'_>) -> Result<Option<Command>> {
        let (job, key, value) = (&input.work.job, input.key(), text(input));
        let mut ctl = Command::new(std::env::var_os("FERRITE_BIN").context("FERRITE_BIN is not set")?);
        ctl.args(["ctl", "--pd-addr", &self.address]);
        match job.call {
            Call::Get => ctl.args(["get", &key]),
            Call::Put => ctl.args(["put", "--", &key, &value]),
            Call::Add => ctl.args(["apply", "add", &key, "1"]),
            Call::Scan => ctl.args([
                "scan",
                "--start",
                &input.scan_start(),
                "--end",
                &input.work.end(),
                "--limit",
                &job.items.to_string(),
            ]),
            Call::Lock => ctl.args(["lock", &key, "--", "true"]),
            Call::Import => ctl.args(["data", "import"]).arg(&self.csv),
            Call::Export => ctl.args(["data", "export", "--prefix", &job.prefix]),
            _ => return Ok(None),
        };
        Ok(Some(ctl))
    }

    fn psql(&self, input: &Input<'_>) -> Option<Command> {
        let (job, key, end) = (&input.work.job, input.key(), input.work.end());
        let rows = |start: &str| {
            format!("SELECT encode(k, 'escape'), encode(v, 'escape') FROM kv WHERE k >= '{start}' AND k < '{end}' ORDER BY k")
        };
        let statements = match job.call {
            Call::Get => vec![format!("SELECT encode(v, 'escape') FROM kv WHERE k = '{key}'")],
            Call::Put => vec![format!(
                "INSERT INTO kv VALUES ('{key}', '{}') ON CONFLICT (k) DO UPDATE SET v = excluded.v",
                text(input)
            )],
            Call::Add => vec![format!(
                "INSERT INTO counters VALUES ('{key}', 1) ON CONFLICT (k) DO UPDATE SET n = counters.n + 1"
            )],
            Call::Scan => vec![format!("{} LIMIT {}", rows(&input.scan_start()), job.items)],
            // COPY cannot overwrite a row.
            Call::Import => vec![
                "TRUNCATE imported".into(),
                format!("\\copy imported FROM '{}' CSV HEADER", self.csv.display()),
            ],
            Call::Export => vec![format!("COPY ({}) TO STDOUT CSV", rows(&job.prefix))],
            _ => return None,
        };
        let mut psql = Command::new("psql");
        psql.args(["-XAt", "-v", "ON_ERROR_STOP=1", &postgresql::url(&self.address)]);
        psql.args(statements.iter().flat_map(|statement| ["-c", statement]));
        Some(psql)
    }

    fn etcdctl(&self, input: &Input<'_>) -> Option<Command> {
        let (job, key) = (&input.work.job, input.key());
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.args(["--endpoints", &self.address]);
        match job.call {
            Call::Get => etcdctl.args(["get", &key]),
            Call::Put => etcdctl.args(["put", "--", &key, &text(input)]),
            Call::Scan => etcdctl.args([
                "get",
                &input.scan_start(),
                &input.work.end(),
                "--limit",
                &job.items.to_string(),
            ]),
            Call::Lock => etcdctl.args(["lock", &key, "true"]),
            _ => return None,
        };
        Some(etcdctl)
    }
}

/// The pool has no single quotes or backslashes.
fn text(input: &Input<'_>) -> String {
    String::from_utf8_lossy(&input.value()).into_owned()
}
