//! [`LocalStage`]: runs a throwaway node as a child process, in a temporary directory.
//!
//! The node holds the cluster's data and gets the backup's credentials. It therefore listens on loopback with a CA of its own, and
//! encrypts its files with a key that is never on disk. What a killed rehearsal leaves is unreadable, and the next one deletes it.

use std::fs::{self, File};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use backup::{Error, Result};
use base::{ByteSize, FileLock, Timings, runtime};
use client::ClientOptions;
use rustix::process::Signal;
use storage::ApiVersion;
use tempfile::TempDir;
use tls::authority::{Authority, Files};

use super::{Node, Stage};
use crate::Site;

const PREFIX: &str = "ferrite-rehearsal-";
const KEY_VARIABLE: &str = "REHEARSAL_MASTER_KEY";
const DISK_DEFAULT: ByteSize = ByteSize::mib(10 << 10);
/// An empty node takes a part of this.
const CAPACITY_MIN: ByteSize = ByteSize::mib(1024);
const CERTIFICATE_VALIDITY: Duration = Duration::from_secs(30 * 24 * 3600);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Another process may take a port between its choice and the node's start.
const STARTS_MAX: usize = 3;

pub struct LocalStage {
    directory: PathBuf,
    disk: ByteSize,
}

/// The fields are dropped in this order.
struct Running {
    process: Process,
    _lock: FileLock,
    directory: TempDir,
}

struct Process(Child);

impl LocalStage {
    /// The default directory is `TMPDIR` or `/var/tmp`. The default size is half its free space, up to 10 GiB.
    pub fn new(directory: Option<PathBuf>, disk: Option<ByteSize>) -> Result<LocalStage> {
        let directory = directory
            .or(std::env::var_os("TMPDIR").map(PathBuf::from))
            .unwrap_or("/var/tmp".into());
        let failed = |error: io::Error| Error::Rehearsal(format!("cannot use {}: {error}", directory.display()));
        remove_abandoned(&directory).map_err(failed)?;
        let usage = rustix::fs::statvfs(&directory).map_err(|error| failed(error.into()))?;
        let free = ByteSize(usage.f_bavail.saturating_mul(usage.f_frsize));
        match disk.unwrap_or(DISK_DEFAULT.min(ByteSize(free.0 / 2))) {
            disk if disk > free => Err(Error::Rehearsal(format!(
                "{} has {} of free space, and not {disk}",
                directory.display(),
                base::size::rounded(free.0)
            ))),
            disk => Ok(LocalStage { directory, disk }),
        }
    }

    fn launch(&self, api: ApiVersion) -> io::Result<(Site, Running)> {
        let directory = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&self.directory)?;
        let path = |name: &str| directory.path().join(name);
        fs::set_permissions(&directory, std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
        let lock = FileLock::try_new(File::open(&directory)?)?;
        let (authority, files) = (Authority::new("rehearsal"), Files::new(directory.path(), "node"));
        let issued = authority.issue_for("rehearsal", &[Ipv4Addr::LOCALHOST.to_string()], CERTIFICATE_VALIDITY);
        files.write(&[&authority], &issued.map_err(io::Error::other)?)?;
        let listeners = [
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?,
        ];
        let [store, pd] = [listeners[0].local_addr()?, listeners[1].local_addr()?].map(|address| address.to_string());
        let config = format!(
            "[server]\nmemory-limit = \"1GiB\"\ndisk-reserve = \"0B\"\ncapacity = \"{}\"\n\
             [security.encryption]\nmaster-key = {{ type = \"command\", command = [\"printenv\", \"{KEY_VARIABLE}\"] }}\n\
             [log]\nlevel = \"error\"\n",
            self.disk.max(CAPACITY_MIN)
        );
        fs::write(path("node.toml"), config)?;
        let mut command = Command::new(platform::process::own_program()?);
        command.args([
            "server",
            "--api-version",
            api.name(),
            "--addr",
            &store,
            "--pd-addr",
            &pd,
            "--status-addr",
            "",
        ]);
        command
            .arg("--config")
            .arg(path("node.toml"))
            .arg("--data-dir")
            .arg(path("data"));
        command
            .arg("--ca-path")
            .arg(&files.ca)
            .arg("--cert-path")
            .arg(&files.cert)
            .arg("--key-path")
            .arg(&files.key);
        // The variables of a real node would make this one join or refuse.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"FERRITE_")) {
            command.env_remove(name);
        }
        let mut key = [0; 32];
        io::Read::read_exact(&mut File::open("/dev/urandom")?, &mut key)?;
        command.env(KEY_VARIABLE, hex::encode(key));
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(path("log"))?);
        platform::process::signal_at_parent_death(&mut command, Signal::KILL);
        drop(listeners);
        let site = Site {
            endpoints: vec![pd],
            options: ClientOptions {
                tls: Some(files.client_options()),
                batch_commands: false,
                ..ClientOptions::default()
            },
            timings: Timings::default(),
        };
        let running = Running {
            process: Process(command.spawn()?),
            _lock: lock,
            directory,
        };
        Ok((site, running))
    }
}

#[tonic::async_trait(?Send)]
impl Stage for LocalStage {
    fn disk_bytes(&self) -> u64 {
        self.disk.0
    }

    async fn start(&self, api: ApiVersion) -> Result<Node> {
        let failed = |reason: String| Error::Rehearsal(format!("a throwaway node in {} {reason}", self.directory.display()));
        let mut output = String::new();
        for _ in 0..STARTS_MAX {
            let (site, mut running) = self.launch(api).map_err(|error| failed(format!("cannot start: {error}")))?;
            let started = runtime::now();
            while running.process.0.try_wait().is_ok_and(|status| status.is_none()) {
                if let Ok(Ok(_)) = runtime::timeout(40 * POLL_INTERVAL, site.connect()).await {
                    let owner = Box::new(running);
                    return Ok(Node { site, owner });
                }
                if runtime::now().since(started) > START_TIMEOUT {
                    return Err(failed("does not respond".to_owned()));
                }
                runtime::sleep(POLL_INTERVAL).await;
            }
            output = fs::read_to_string(running.directory.path().join("log")).unwrap_or_default();
        }
        Err(failed(format!(
            "has exited: {}",
            output.lines().next_back().unwrap_or_default()
        )))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _has_exited = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// A directory without a configuration may be just starting.
fn remove_abandoned(parent: &Path) -> io::Result<()> {
    for entry in fs::read_dir(parent)? {
        let entry = entry?;
        if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
            && entry.path().join("node.toml").exists()
            && let Ok(Ok(_lock)) = File::open(entry.path()).map(FileLock::try_new)
        {
            let _of_another_user = fs::remove_dir_all(entry.path());
        }
    }
    Ok(())
}
