//! The process under test: a single-node `ferrite server`.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use base::MonoTime;
use client::{ClientOptions, RawClient};

use crate::common::{TIMEOUT, configure, free_ports};

/// The interval for polling a starting process.
const POLL: Duration = Duration::from_millis(5);
/// The deadline of a request under load. It is short because a crashed store never responds.
const DEADLINE: Duration = Duration::from_secs(1);

/// A running store. Killed when dropped.
pub struct Store {
    child: Child,
    pd_addr: String,
    log: tempfile::NamedTempFile,
}

impl Store {
    /// Starts a server on `data_dir`, with fresh ports.
    pub fn start(data_dir: &Path) -> Result<Store> {
        let ports = free_ports(2);
        let (pd_addr, addr) = (ports[0].to_string(), ports[1].to_string());
        let log = tempfile::NamedTempFile::new().context("make a file for the log")?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite"));
        command
            .args([
                "server",
                "--pd-addr",
                &pd_addr,
                "--addr",
                &addr,
                "--status-addr",
                "",
                "--data-dir",
            ])
            .arg(data_dir);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log.reopen().context("open the log")?);
        configure(&mut command);
        let child = command.spawn().context("start ferrite")?;
        Ok(Store { child, pd_addr, log })
    }

    /// Returns a client with a long deadline, for requests that must succeed even if the machine stalls.
    pub async fn client_with_long_deadline(&self) -> Result<RawClient> {
        self.client(TIMEOUT).await
    }

    /// Returns a client that does not retry writes with an unknown outcome, so that the test knows exactly what was acknowledged.
    async fn client(&self, deadline: Duration) -> Result<RawClient> {
        let options = ClientOptions {
            deadline,
            retry_undetermined: false,
            ..ClientOptions::default()
        };
        Ok(RawClient::connect(&[&self.pd_addr], options).await?)
    }

    /// Waits until reads of `keys` and one write succeed. Returns the client that was used, which has the short deadline that the
    /// load needs.
    pub async fn serves(&mut self, keys: &[String], within: Duration) -> Result<RawClient> {
        let deadline = MonoTime::now() + within;
        loop {
            if let Some(status) = self.child.try_wait().context("look after ferrite")? {
                bail!("ferrite ended: {status}\n{}", self.log());
            }
            let error = match self.ask(keys).await {
                Ok(client) => return Ok(client),
                Err(error) => error,
            };
            if MonoTime::now() >= deadline {
                bail!("no answer within {within:?}: {error:#}\n{}", self.log());
            }
            tokio::time::sleep(POLL).await;
        }
    }

    async fn ask(&self, keys: &[String]) -> Result<RawClient> {
        let client = self.client(DEADLINE).await?;
        futures::try_join!(client.batch_get(keys.to_vec()), client.put("is anybody there", "yes"))?;
        Ok(client)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill().context("kill ferrite")?;
        self.child.wait().context("wait for ferrite")?;
        Ok(())
    }

    /// Calls `meanwhile` repeatedly for `span`, and fails if the process exits.
    pub fn keeps_running(&mut self, span: Duration, mut meanwhile: impl FnMut() -> Result<()>) -> Result<()> {
        let deadline = MonoTime::now() + span;
        while MonoTime::now() < deadline {
            meanwhile()?;
            std::thread::park_timeout(POLL);
            if let Some(status) = self.child.try_wait().context("look after ferrite")? {
                bail!("ferrite ended: {status}\n{}", self.log());
            }
        }
        Ok(())
    }

    fn log(&self) -> String {
        let text = std::fs::read_to_string(self.log.path()).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        // The process has usually been killed already.
        let _ = self.kill();
    }
}
