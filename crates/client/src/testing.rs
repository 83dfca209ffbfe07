//! A throwaway server for the tests of programs that use this client.
//!
//! ```no_run
//! # use client::{ClientOptions, RawClient};
//! # async fn test() -> Result<(), Box<dyn std::error::Error>> {
//! let server = client::testing::ThrowawayServer::start(&[])?;
//! let raw = RawClient::connect(&[server.endpoint()], ClientOptions::default()).await?;
//! assert_eq!(raw.get("greeting").await?, None);
//! # Ok(())
//! # }
//! ```

use std::ffi::OsStr;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

/// How long a server may take to start or to stop on an overloaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
const LINE_BYTES_MAX: u64 = 1 << 16;
const WITHOUT_BINARY: &str = "install the server, set FERRITE_BIN to its path, or set FERRITE_TEST_ENDPOINT to a running one";

/// An empty database on free ports, in a `ferrite` process that skips syncs.
///
/// Dropping this stops the process, which deletes its data. It also does that if this process dies.
///
/// If `FERRITE_TEST_ENDPOINT` names a running server, such as a container, tests share that one and its data instead.
#[derive(Debug)]
pub struct ThrowawayServer {
    _process: Option<Process>,
    endpoint: String,
    prefix: String,
}

#[derive(Debug)]
struct Process {
    child: Child,
    /// The server's standard output, which ends when the server exits.
    output: UnixStream,
}

impl ThrowawayServer {
    /// Starts the binary that `FERRITE_BIN` names, or else `ferrite` on `PATH`, and blocks until it serves.
    ///
    /// `flags` are passed to `ferrite playground`, for example `["--api-version", "v2"]`. With `FERRITE_TEST_ENDPOINT`, nothing
    /// is started, and they are ignored.
    pub fn start(flags: &[&str]) -> io::Result<ThrowawayServer> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        match variable("FERRITE_TEST_ENDPOINT") {
            Some(endpoint) => Ok(ThrowawayServer::new(None, endpoint.display().to_string())),
            None => ThrowawayServer::start_binary(variable("FERRITE_BIN").unwrap_or_else(|| "ferrite".into()), flags),
        }
    }

    /// Like [`ThrowawayServer::start`], but always starts this binary.
    pub fn start_binary(binary: impl AsRef<OsStr>, flags: &[&str]) -> io::Result<ThrowawayServer> {
        let binary = binary.as_ref();
        let failed = |error: io::Error, advice: &str| {
            io::Error::new(error.kind(), format!("start {}: {error}; {advice}", binary.display()))
        };
        // Unlike a pipe, a socket can have a timeout.
        let (output, stdout) = UnixStream::pair()?;
        output.set_read_timeout(Some(TIMEOUT))?;
        let child = Command::new(binary)
            .args(["playground", "--throwaway", "--json"])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(OwnedFd::from(stdout))
            .spawn()
            .map_err(|error| failed(error, WITHOUT_BINARY))?;
        let process = Process { child, output };
        let endpoint = read_endpoint(&process.output).map_err(|error| failed(error, "see its standard error"))?;
        Ok(ThrowawayServer::new(Some(process), endpoint))
    }

    /// Returns the `host:port` that clients connect to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }

    /// Returns a key prefix that no other test has, even on a shared server.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn new(process: Option<Process>, endpoint: String) -> ThrowawayServer {
        ThrowawayServer {
            _process: process,
            endpoint,
            prefix: format!("test-{:016x}/", base::runtime::random()),
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _already_exited = kill_process(Pid::from_child(&self.child), Signal::TERM);
        if io::copy(&mut self.output, &mut io::sink()).is_err() {
            drop(self.child.kill());
        }
        drop(self.child.wait());
    }
}

fn read_endpoint(output: &UnixStream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(output.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    let value = line.split_once(r#""pd":""#).and_then(|(_, rest)| rest.split_once('"'));
    let missing = || io::Error::new(ErrorKind::UnexpectedEof, "the server reported no address");
    value.map(|(endpoint, _)| endpoint.to_owned()).ok_or_else(missing)
}
