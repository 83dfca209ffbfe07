//! A database process for the bindings' test programs.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

use crate::workspace::{self, Profile};

/// The process is killed and its data is deleted on drop.
pub struct Database {
    process: Child,
    pub endpoint: String,
    data: PathBuf,
}

impl Database {
    /// Starts the `ferrite` binary of a build profile.
    pub fn start(profile: Profile) -> Result<Database> {
        let mut command = Command::new(workspace::binary(profile, "ferrite"));
        let name = format!("bindings/database-{}", std::process::id());
        let data = workspace::empty_dir(workspace::target().join(name))?;
        command.args(["playground", "--stores", "1", "--free-ports", "--json", "--data-dir"]);
        command.arg(&data);
        let mut process = command.stdout(Stdio::piped()).spawn().context("start ferrite")?;
        let out = process.stdout.take().context("standard output is a pipe")?;
        let mut line = String::new();
        BufReader::new(out).read_line(&mut line)?;
        // The line contains `"pd":"127.0.0.1:2379"`.
        let endpoint = line.split("\"pd\":\"").nth(1).and_then(|rest| rest.split('"').next());
        let endpoint = endpoint
            .with_context(|| format!("no address of a placement driver in: {line}"))?
            .to_owned();
        Ok(Database { process, endpoint, data })
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
        drop(std::fs::remove_dir_all(&self.data));
    }
}
