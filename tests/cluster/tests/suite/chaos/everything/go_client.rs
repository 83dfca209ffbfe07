//! Runs client-go as a second client. The program in `tests/ecosystem/go/histories` checks its own histories with Porcupine.

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::Api;
use tokio::process::{Child, Command};

use super::Run;

/// The path of the program. `cargo xtask cluster everything` builds it.
const PROGRAM: &str = "FERRITE_CHAOS_GO_CLIENT";
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);

pub struct GoClient(Child);

impl GoClient {
    /// Returns `None` if the environment names no program.
    pub fn start(run: &Run, seed: u64) -> Result<Option<GoClient>> {
        let Some(program) = std::env::var_os(PROGRAM) else {
            return Ok(None);
        };
        let api = if run.api == Api::V1 { "v1" } else { "v2" };
        let mut command = Command::new(program);
        command.args(["--pd", &run.endpoints, "--api", api, "--seed", &seed.to_string()]);
        // Go would send connections to the simulated hosts through a configured proxy.
        command.arg("--out").arg(&run.dir).env("NO_PROXY", "*");
        let child = command.stdin(Stdio::piped()).kill_on_drop(true).spawn();
        Ok(Some(GoClient(child.context("start the Go client")?)))
    }

    pub fn check(&mut self) -> Result<()> {
        match self.0.try_wait()? {
            Some(status) => bail!("the Go client ended early ({status}); see its output above"),
            None => Ok(()),
        }
    }

    /// Ends the workloads, and waits for the check of their histories.
    pub async fn finish(mut self) -> Result<()> {
        drop(self.0.stdin.take());
        let status = tokio::time::timeout(CHECK_TIMEOUT, self.0.wait()).await;
        let status = status.context("the Go client does not finish")??;
        ensure!(
            status.success(),
            "the Go client's check failed ({status}); see its output above"
        );
        Ok(())
    }
}
