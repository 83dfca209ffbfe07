//! Runs the driver of one interface, and measures its jobs.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use base::MonoTime;
use clap::ValueEnum as _;

use super::drivers::Driver;
use super::job::Job;
use super::link::Link;
use super::results::Sample;
use super::servers::{Servers, System};
use crate::process::tree_cpu;

pub struct Interface {
    pub name: String,
    pub system: System,
    /// It starts a process for each call, and so is only compared with others that do.
    pub is_command: bool,
    needs_entry_port: bool,
    command: Vec<String>,
}

pub struct Runner<'a> {
    pub interface: &'a Interface,
    servers: &'a Servers,
    link: Option<Link>,
    driver: Child,
    output: BufReader<ChildStdout>,
}

impl Interface {
    /// Returns the drivers of this program with those of `--runner`. The first of each system can load its data.
    pub fn all(runners: &[String]) -> Result<Vec<Interface>> {
        let program = std::env::current_exe()?.display().to_string();
        let own = |driver: &Driver| {
            let name = driver
                .to_possible_value()
                .expect("no driver is skipped")
                .get_name()
                .to_owned();
            Interface {
                system: driver.system(),
                is_command: driver.is_command(),
                needs_entry_port: *driver == Driver::Http,
                command: vec![program.clone(), "interfaces-driver".into(), name.clone()],
                name,
            }
        };
        let mut all = Vec::from_iter(Driver::value_variants().iter().map(own));
        for (index, runner) in runners.iter().enumerate() {
            let (name, command) = runner
                .split_once('=')
                .with_context(|| format!("{runner}: expected CLIENT=COMMAND"))?;
            let interface = Interface {
                name: name.to_owned(),
                system: System::Ferrite,
                is_command: false,
                needs_entry_port: name == "go",
                command: command.split_whitespace().map(String::from).collect(),
            };
            all.insert(1 + index, interface);
        }
        Ok(all)
    }
}

impl<'a> Runner<'a> {
    /// Over a link, every client of Ferrite uses the entry port, because it would otherwise connect to the stores directly.
    pub fn start(
        interface: &'a Interface,
        servers: &'a Servers,
        link: Option<Duration>,
        pool: &Path,
        ferrite: &Path,
    ) -> Result<Self> {
        let link = link.map(|delay| Link::start(servers.single_address, delay)).transpose()?;
        let address = match &link {
            Some(link) => link.address.to_string(),
            None if interface.needs_entry_port => servers.single_address.to_string(),
            None => servers.addresses.clone(),
        };
        let (program, arguments) = interface.command.split_first().context("a command is empty")?;
        let mut command = Command::new(program);
        command.args(arguments).arg(address).arg(pool).env("FERRITE_BIN", ferrite);
        let started = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut driver = started.with_context(|| format!("start {program}"))?;
        let output = BufReader::new(driver.stdout.take().expect("it is piped"));
        Ok(Runner {
            interface,
            servers,
            link,
            driver,
            output,
        })
    }

    /// Returns `None` if the driver lacks the call.
    pub fn execute(&mut self, job: &Job) -> Result<Option<Sample>> {
        let (line, name, mut answer) = (job.line(&self.servers.origin), &self.interface.name, String::new());
        self.link.as_ref().map(Link::take);
        let cpu = |driver: &Child| (tree_cpu(driver.id()), self.servers.pids().map(tree_cpu).sum::<Duration>());
        let ((client_before, server_before), began) = (cpu(&self.driver), MonoTime::now());
        self.driver
            .stdin
            .as_ref()
            .expect("it is piped")
            .write_all(format!("{line}\n").as_bytes())?;
        self.output.read_line(&mut answer)?;
        let (took, (client, server)) = (MonoTime::now().since(began), cpu(&self.driver));
        if answer.trim() == "-" {
            return Ok(None);
        }
        let expected = job.bytes_read().to_string();
        ensure!(
            answer.trim() == expected,
            "{name} answers `{line}` with {answer:?}, expected {expected}"
        );
        let (calls, traffic) = ((job.callers * job.count) as f64, self.link.as_ref().map(Link::take));
        let micros = |span: Duration| span.as_secs_f64() * 1e6 / calls;
        Ok(Some(Sample {
            micros: micros(took),
            client_micros: micros(client.saturating_sub(client_before)),
            server_micros: micros(server.saturating_sub(server_before)),
            round_trips: traffic
                .filter(|_| job.callers == 1)
                .map(|traffic| traffic.round_trips as f64 / calls),
            bytes: traffic.map(|traffic| traffic.bytes as f64 / calls),
        }))
    }
}

impl Drop for Runner<'_> {
    fn drop(&mut self) {
        // It may have exited.
        let _ = self.driver.kill().and_then(|()| self.driver.wait());
    }
}
