//! Runs the examples of all languages against a database, with and without TLS, and checks their results with the Rust client.
//!
//! The database starts with leftovers of an earlier run, because each example must be repeatable.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base::{MonoTime, Ts};
use client::{ClientOptions, KeyRange, RawClient, TlsOptions, TxnClient};
use futures::TryStreamExt;
use test_cluster::Playground;
use tokio::runtime::Runtime;

use crate::table::Table;

/// How long an example may run. It allows for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

pub struct Setup {
    /// The `ferrite` binary.
    pub ferrite: PathBuf,
    pub programs: Vec<Program>,
}

/// One example in one language.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Program {
    pub language: String,
    pub example: String,
    /// The command line, which is split at spaces.
    pub command: String,
}

impl std::str::FromStr for Program {
    type Err = anyhow::Error;

    /// Parses `language/example=command`.
    fn from_str(text: &str) -> Result<Program> {
        let parts = text.split_once('=').and_then(|(name, command)| {
            let (language, example) = name.split_once('/')?;
            Some([language, example, command].map(str::to_owned))
        });
        let [language, example, command] = parts.with_context(|| format!("{text}: expected LANGUAGE/EXAMPLE=COMMAND"))?;
        Ok(Program {
            language,
            example,
            command,
        })
    }
}

/// An example that every language must have.
struct Example {
    name: &'static str,
    /// `None` for the short examples, which take an address or a profile. The others take these flags and those for TLS.
    arguments: Option<&'static [&'static str]>,
    /// The raw and the transactional keys that an earlier run would have left.
    left_behind: [&'static [&'static str]; 2],
    /// Checks the database and the program's output.
    check: fn(&Runtime, &Clients, &str) -> Result<()>,
}

static EXAMPLES: [Example; 5] = [
    Example {
        name: "first",
        arguments: None,
        left_behind: [&[], &[]],
        check: has_greeted,
    },
    Example {
        name: "bulk_load",
        arguments: Some(&["--pairs", "3000"]),
        left_behind: [&["bulk/000000007", "bulk/999999999"], &[]],
        check: has_loaded,
    },
    Example {
        name: "inventory",
        arguments: Some(&["--stock", "12", "--buyers", "20"]),
        left_behind: [&[], &["inventory/apples", "inventory/sold/000003", "inventory/sold/999999"]],
        check: has_sold,
    },
    Example {
        name: "task_queue",
        arguments: Some(&["--tasks", "60", "--workers", "6"]),
        left_behind: [&[], &["queue/todo/000003", "queue/todo/999999", "queue/done/999999"]],
        check: has_worked,
    },
    Example {
        name: "watch_settings",
        arguments: None,
        left_behind: [&[], &["settings/size"]],
        check: has_watched,
    },
];

type Row = BTreeMap<String, Option<String>>;

/// Runs all examples and prints a table. Returns whether every language has every example and all passed.
pub fn run(setup: &Setup) -> Result<bool> {
    ensure!(!setup.programs.is_empty(), "no program was given");
    let begun = MonoTime::now();
    let runtime = Runtime::new()?;
    let mut languages: Vec<String> = setup.programs.iter().map(|program| program.language.clone()).collect();
    languages.dedup();
    let mut table = Table::new(languages.iter().cloned());
    for tls in [false, true] {
        let mut rows: Vec<Row> = EXAMPLES.iter().map(|_| Row::new()).collect();
        for language in &languages {
            let database = Playground::start(&setup.ferrite, if tls { &["--tls"] } else { &[] })?;
            let clients = runtime.block_on(Clients::connect(&database))?;
            for (example, row) in EXAMPLES.iter().zip(&mut rows) {
                let outcome = run_example(setup, &runtime, &database, &clients, language, example);
                row.insert(language.clone(), outcome.err().map(|error| format!("{error:#}")));
            }
        }
        let suffix = if tls { ", mTLS" } else { "" };
        for (example, row) in EXAMPLES.iter().zip(rows) {
            table.add(&format!("{}{suffix}", example.name), row);
        }
    }
    let (passed, of) = table.counts();
    print!("{table}");
    println!(
        "{passed} of {of} passed: {} languages, {:.0}s",
        languages.len(),
        MonoTime::now().since(begun).as_secs_f64()
    );
    Ok(table.all_green())
}

fn run_example(
    setup: &Setup,
    runtime: &Runtime,
    database: &Playground,
    clients: &Clients,
    language: &str,
    example: &Example,
) -> Result<()> {
    let of_language = |program: &&Program| program.language == language && program.example == example.name;
    let program = setup
        .programs
        .iter()
        .find(of_language)
        .context("the language has no such example")?;
    runtime.block_on(clients.leave_behind(&example.left_behind))?;
    let mut words = program.command.split_whitespace();
    let mut command = Command::new(words.next().context("the command is empty")?);
    command.args(words);
    let profile = tempfile::NamedTempFile::with_suffix(".profile")?;
    match (example.arguments, &database.tls) {
        (None, None) => command.arg(database.pd()),
        (None, Some(files)) => {
            let [ca, cert, key] = files.each_ref().map(std::fs::read_to_string);
            std::fs::write(&profile, format!("endpoints = {}\n{}{}{}", database.pd(), cert?, key?, ca?))?;
            command.arg(profile.path())
        }
        (Some(arguments), _) => command.args(flags(database)).args(arguments),
    };
    (example.check)(runtime, clients, &finish(&mut command)?)
}

/// Runs a program to completion, and returns its output. If it fails, the error includes the output.
fn finish(command: &mut Command) -> Result<String> {
    let dir = tempfile::Builder::new().prefix("ferrite-example").tempdir()?;
    let log = dir.path().join("said");
    let output = File::create(&log)?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let mut process = Process(
        command
            .spawn()
            .with_context(|| format!("start {}", command.get_program().display()))?,
    );
    let ended = process.wait(TIMEOUT)?;
    let text = || std::fs::read_to_string(&log).unwrap_or_default();
    match ended {
        Some(status) if status.success() => Ok(text()),
        Some(status) => bail!("ended with {status}: {}", text()),
        None => bail!("has not ended within {TIMEOUT:?}: {}", text()),
    }
}

/// Killed when dropped.
pub(crate) struct Process(pub Child);

impl Process {
    /// Returns `None` if the process still runs after `timeout`.
    pub fn wait(&mut self, timeout: Duration) -> Result<Option<ExitStatus>> {
        let deadline = MonoTime::now() + timeout;
        loop {
            match self.0.try_wait()? {
                None if MonoTime::now() < deadline => std::thread::park_timeout(Duration::from_millis(5)),
                status => return Ok(status),
            }
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns the flags that connect an example to `database`.
fn flags(database: &Playground) -> Vec<&str> {
    let mut flags = vec!["--pd", database.pd()];
    if let Some([ca, cert, key]) = &database.tls {
        flags.extend(["--ca", ca, "--cert", cert, "--key", key]);
    }
    flags
}

/// The clients that check the results.
struct Clients {
    raw: RawClient,
    txns: TxnClient,
}

type Pairs = Vec<(String, String)>;

impl Clients {
    /// With TLS, first checks that a client without a certificate is rejected. Otherwise the TLS runs would prove nothing.
    async fn connect(database: &Playground) -> Result<Clients> {
        let options = |tls, deadline| ClientOptions {
            tls,
            deadline: Duration::from_secs(deadline),
            ..Default::default()
        };
        let tls = match &database.tls {
            None => None,
            Some([ca, cert, key]) => {
                let anonymous = TlsOptions::from_options(ca, "", "").map_err(anyhow::Error::msg)?;
                let connected = RawClient::connect(&database.pds, options(anonymous, 1)).await;
                ensure!(connected.is_err(), "the database takes clients without a certificate");
                TlsOptions::from_options(ca, cert, key).map_err(anyhow::Error::msg)?
            }
        };
        Ok(Clients {
            raw: RawClient::connect(&database.pds, options(tls.clone(), 20)).await?,
            txns: TxnClient::connect(&database.pds, options(tls, 20)).await?,
        })
    }

    async fn leave_behind(&self, [raw, txn]: &[&'static [&'static str]; 2]) -> Result<()> {
        self.raw.batch_put(raw.iter().map(|key| (*key, "old"))).await?;
        let mut transaction = self.txns.begin(Default::default());
        transaction.batch_put(txn.iter().map(|key| (*key, "7"))).await?;
        transaction.commit().await?;
        Ok(())
    }

    async fn raw_pairs(&self, prefix: &'static str) -> Result<Pairs> {
        let pairs = self.raw.scan(KeyRange::prefix(prefix), Default::default());
        Ok(texts(pairs.try_collect().await?))
    }

    async fn txn_pairs(&self, prefix: &'static str) -> Result<Pairs> {
        let pairs = self.txns.snapshot(Ts::MAX).scan(KeyRange::prefix(prefix), Default::default());
        Ok(texts(pairs.try_collect().await?))
    }
}

fn texts(pairs: Vec<client::Pair>) -> Pairs {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    pairs.iter().map(|(key, value)| (text(key), text(value))).collect()
}

fn has_greeted(runtime: &Runtime, clients: &Clients, _output: &str) -> Result<()> {
    let found = runtime.block_on(clients.txn_pairs("greeting"))?;
    check_equal(&found, vec![("greeting".into(), "hello".into())])
}

fn has_loaded(runtime: &Runtime, clients: &Clients, _output: &str) -> Result<()> {
    let found = runtime.block_on(clients.raw_pairs("bulk/"))?;
    let expected = (0..3000).map(|number| (format!("bulk/{number:09}"), format!("value of {number}")));
    check_equal(&found, expected.collect())
}

fn has_sold(runtime: &Runtime, clients: &Clients, _output: &str) -> Result<()> {
    let found = runtime.block_on(clients.txn_pairs("inventory/"))?;
    let (sold, left): (Pairs, Pairs) = found.into_iter().partition(|(key, _)| key.starts_with("inventory/sold/"));
    // Any twelve of the twenty buyers are served.
    ensure!(sold.len() == 12, "{} sold of 12: {sold:?}", sold.len());
    for (key, value) in &sold {
        let buyer: u32 = key["inventory/sold/".len()..]
            .parse()
            .with_context(|| format!("no buyer: {key}"))?;
        ensure!(buyer < 20 && value == "one of each", "{key} is {value}");
    }
    let none_left = ["apples", "pears"].map(|item| (format!("inventory/{item}"), "0".to_owned()));
    check_equal(&left, none_left.into())
}

fn has_worked(runtime: &Runtime, clients: &Clients, _output: &str) -> Result<()> {
    let found = runtime.block_on(clients.txn_pairs("queue/"))?;
    // Any worker may have done a task.
    let results = found.into_iter().map(|(key, value)| match value.split_once(" by worker ") {
        Some((result, worker)) if worker.parse().is_ok_and(|worker: u32| worker < 6) => (key, result.to_owned()),
        _ => (key, value),
    });
    let expected = (0..60).map(|task: u32| (format!("queue/done/{task:06}"), task.pow(2).to_string()));
    check_equal(&results.collect::<Pairs>(), expected.collect())
}

fn has_watched(_: &Runtime, _: &Clients, output: &str) -> Result<()> {
    let expected = "settings/size = 7\nsettings/color = blue\nsettings/size was deleted\n";
    ensure!(output.ends_with(expected), "it printed:\n{output}");
    Ok(())
}

/// Fails with the first difference.
fn check_equal(found: &[(String, String)], expected: Pairs) -> Result<()> {
    for at in 0..found.len().max(expected.len()) {
        ensure!(
            found.get(at) == expected.get(at),
            "pair {at} of {} is {:?}, expected {:?}",
            found.len(),
            found.get(at),
            expected.get(at)
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_read() {
        let program: Program = "java/task_queue=java -Dx=y TaskQueue.java".parse().expect("good");
        assert_eq!(
            (program.language.as_str(), program.example.as_str(), program.command.as_str()),
            ("java", "task_queue", "java -Dx=y TaskQueue.java")
        );
        assert!("java=java".parse::<Program>().is_err());
    }

    #[test]
    fn failure_includes_program_output() {
        assert!(finish(&mut Command::new("true")).is_ok());
        let error = finish(Command::new("sh").args(["-c", "echo because; exit 3"])).expect_err("it fails");
        assert!(error.to_string().contains("because"), "{error:#}");
    }

    #[test]
    fn check_equal_finds_differences() {
        let pairs = |letters: &str| -> Pairs { letters.chars().map(|key| (key.to_string(), "v".to_owned())).collect() };
        assert!(check_equal(&pairs("ab"), pairs("ab")).is_ok());
        for (found, expected) in [("a", "ab"), ("ab", "a"), ("a", "b")] {
            assert!(check_equal(&pairs(found), pairs(expected)).is_err());
        }
    }
}
