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

/// An empty database on free ports, in a `ferrite` process that skips syncs.
///
/// Dropping this stops the process, which deletes its data. It also does that if this process dies.
#[derive(Debug)]
pub struct ThrowawayServer {
    process: Child,
    /// The server's standard output, which ends when the server exits.
    output: UnixStream,
    endpoint: String,
}

impl ThrowawayServer {
    /// Starts the binary that `FERRITE_BIN` names, or else `ferrite` on `PATH`, and blocks until it serves.
    ///
    /// `flags` are passed to `ferrite playground`, for example `["--api-version", "v2"]`.
    pub fn start(flags: &[&str]) -> io::Result<ThrowawayServer> {
        let binary = std::env::var_os("FERRITE_BIN").filter(|path| !path.is_empty());
        ThrowawayServer::start_binary(binary.unwrap_or_else(|| "ferrite".into()), flags)
    }

    /// Like [`ThrowawayServer::start`], with the path of the binary.
    pub fn start_binary(binary: impl AsRef<OsStr>, flags: &[&str]) -> io::Result<ThrowawayServer> {
        let binary = binary.as_ref();
        let failed = |error: io::Error, advice: &str| {
            io::Error::new(error.kind(), format!("start {}: {error}; {advice}", binary.display()))
        };
        // Unlike a pipe, a socket can have a timeout.
        let (output, stdout) = UnixStream::pair()?;
        output.set_read_timeout(Some(TIMEOUT))?;
        let process = Command::new(binary)
            .args(["playground", "--throwaway", "--json"])
            .args(flags)
            .stdin(Stdio::null())
            .stdout(OwnedFd::from(stdout))
            .spawn()
            .map_err(|error| failed(error, "install the server, or set FERRITE_BIN to its path"))?;
        let mut server = ThrowawayServer {
            process,
            output,
            endpoint: String::new(),
        };
        server.endpoint = read_endpoint(&server.output).map_err(|error| failed(error, "see its standard error"))?;
        Ok(server)
    }

    /// Returns the `host:port` that clients connect to.
    pub fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Drop for ThrowawayServer {
    fn drop(&mut self) {
        let _already_exited = kill_process(Pid::from_child(&self.process), Signal::TERM);
        if io::copy(&mut self.output, &mut io::sink()).is_err() {
            drop(self.process.kill());
        }
        drop(self.process.wait());
    }
}

fn read_endpoint(output: &UnixStream) -> io::Result<String> {
    let mut line = String::new();
    BufReader::new(output.take(LINE_BYTES_MAX)).read_line(&mut line)?;
    let value = line.split_once(r#""pd":""#).and_then(|(_, rest)| rest.split_once('"'));
    let missing = || io::Error::new(ErrorKind::UnexpectedEof, "the server reported no address");
    value.map(|(endpoint, _)| endpoint.to_owned()).ok_or_else(missing)
}
