//! A database for client tests and benchmarks: a `ferrite playground` process with one store.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

use crate::Process;

/// Killed when dropped.
pub struct Playground {
    process: Process,
    /// The PD addresses, as `HOST:PORT`. There is one unless the flags ask for more.
    pub pds: Vec<String>,
    /// With `--tls`, the paths of the CA certificate, a client certificate and its key.
    pub tls: Option<[String; 3]>,
    /// Declared last, so that it is deleted after the process has ended.
    _data: Option<TempDir>,
}

impl Playground {
    /// Starts `ferrite` with additional flags and a temporary directory, and waits until it serves.
    pub fn start(ferrite: &Path, flags: &[&str]) -> Result<Playground> {
        let data = tempfile::Builder::new().prefix("ferrite-playground").tempdir()?;
        let mut playground = Playground::start_in(&data.path().join("data"), ferrite, flags)?;
        playground._data = Some(data);
        Ok(playground)
    }

    /// Like [`Playground::start`], but keeps the data in `dir`.
    pub fn start_in(dir: &Path, ferrite: &Path, flags: &[&str]) -> Result<Playground> {
        crate::reserve_core();
        let mut command = Command::new(ferrite);
        command.args([
            "playground",
            "--stores",
            "1",
            "--free-ports",
            "--json",
            "--log-level",
            "error",
        ]);
        command.arg("--data-dir").arg(dir).args(flags);
        let (out, input) = std::io::pipe()?;
        command.env_remove("FERRITE_CONFIG").stdin(Stdio::null()).stdout(input);
        let process = Process::spawn("the playground", &mut command)?;
        // The command holds the pipe open, which would hide an early exit.
        drop(command);
        let mut playground = Playground {
            process,
            pds: Vec::new(),
            tls: None,
            _data: None,
        };
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line)?;
        let addresses: serde_json::Value =
            serde_json::from_str(&line).with_context(|| format!("expected the playground's addresses: {line:?}"))?;
        let text = |value: &serde_json::Value| value.as_str().map(str::to_owned).context("a text");
        playground.pds = addresses["pds"]
            .as_array()
            .context("a list")?
            .iter()
            .map(text)
            .collect::<Result<_>>()?;
        ensure!(!playground.pds.is_empty(), "the playground reported no PD address");
        if let Some(files) = addresses.get("tls") {
            playground.tls = Some([text(&files["ca"])?, text(&files["cert"])?, text(&files["key"])?]);
        }
        Ok(playground)
    }

    /// Returns the first PD address.
    pub fn pd(&self) -> &str {
        &self.pds[0]
    }

    /// Kills the process with SIGKILL.
    pub fn kill(&mut self) {
        self.process.kill();
    }
}
