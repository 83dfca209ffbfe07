//! A database for client tests and benchmarks: a `ferrite playground` process with one store.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;

/// Killed when dropped.
pub struct Playground {
    process: Child,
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
        command
            .env_remove("FERRITE_CONFIG")
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut process = command.spawn().with_context(|| format!("start {}", ferrite.display()))?;
        let out = process.stdout.take().context("standard output is a pipe")?;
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
        ensure!(!playground.pds.is_empty(), "it has no placement driver");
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
        // It may have exited already.
        drop(self.process.kill());
        drop(self.process.wait());
    }
}

impl Drop for Playground {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the `ferrite` binary for tests: `FERRITE_BIN` if set, or else that of the same build.
pub fn ferrite() -> Result<PathBuf> {
    let test = std::env::current_exe()?;
    let build = test.ancestors().nth(2).context("tests are in <target>/<profile>/deps")?;
    let binary = std::env::var_os("FERRITE_BIN").map_or_else(|| build.join("ferrite"), PathBuf::from);
    ensure!(
        binary.is_file(),
        "no {}: run `cargo build -p ferrite-server`, or name one by FERRITE_BIN",
        binary.display()
    );
    Ok(binary)
}
