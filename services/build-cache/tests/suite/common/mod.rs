//! Runs the binary as a process, and provides minimal clients for it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use blob_store::Key;
use build_cache::proto::reapi::Digest;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tonic::transport::Channel;

/// Generous, because the machine may be busy. Only a failing test waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The password `secret`, as `htpasswd` hashes it by default.
pub const SECRET_HASH: &str = "$apr1$tM5.9dMm$gogghFDY.PQWi84kMqO8f0";

pub struct Server {
    pub child: Child,
    pub addr: String,
    log: PathBuf,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _killed = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Starts a server with its data and log in `dir`.
pub fn start(dir: &Path, args: &[&str]) -> Server {
    spawn(
        dir,
        binary()
            .args(["serve", "--addr", "127.0.0.1:0", "--data-dir"])
            .arg(dir)
            .args(args),
    )
}

pub fn binary() -> Command {
    Command::new(env!("CARGO_BIN_EXE_ferrite-build-cache"))
}

/// Runs `command` with its log in `dir`, and waits until it listens.
pub fn spawn(dir: &Path, command: &mut Command) -> Server {
    std::fs::create_dir_all(dir).expect("a folder");
    let log = dir.join("stderr");
    let stderr = File::create(&log).expect("makes");
    let mut child = command.stdout(Stdio::piped()).stderr(stderr).spawn().expect("starts");
    let mut line = String::new();
    let out = child.stdout.take().expect("is piped");
    BufReader::new(out).read_line(&mut line).expect("tells where it listens");
    let addr = line.trim().strip_prefix("listening on ").expect("listens").to_owned();
    Server { child, addr, log }
}

/// Like [`start`], with a TOML configuration.
pub fn start_with(dir: &Path, config: &str) -> Server {
    std::fs::create_dir_all(dir).expect("a folder");
    let file = dir.join("config.toml");
    std::fs::write(&file, config).expect("writes");
    start(dir, &["--config", file.to_str().expect("text")])
}

/// Starts a server in a new temporary directory, which the caller must keep.
pub fn fresh(config: &str) -> (tempfile::TempDir, Server) {
    let dir = tempfile::tempdir().expect("a directory");
    let server = start_with(dir.path(), config);
    (dir, server)
}

/// Polls until `holds` returns true.
pub fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    testkit::Wait::up_to(TIMEOUT).every_ms(20).must_hold(what, holds);
}

/// The status, the headers with lowercase names, and the body.
pub type Response = (u16, BTreeMap<String, String>, Vec<u8>);

/// Sends one request on a new connection. Fails if the server disconnects.
pub fn try_call(addr: &str, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> anyhow::Result<Response> {
    let request = test_cluster::Request::new(method, addr, path).headers(headers);
    let response = request.timeout(TIMEOUT).send(body)?;
    Ok((response.status, response.headers, response.body))
}

impl Server {
    pub fn call(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Response {
        try_call(&self.addr, method, path, headers, body).unwrap_or_else(|error| panic!("{method} {path}: {error:#}"))
    }

    pub fn status(&self, method: &str, path: &str, body: &[u8]) -> u16 {
        self.call(method, path, &[], body).0
    }

    /// Checks a miss, a PUT with status `expected`, and then GET and HEAD.
    pub fn round_trip(&self, path: &str, expected: u16, body: &[u8]) {
        assert_eq!(self.status("GET", path, b""), 404, "{path} before");
        assert_eq!(self.status("PUT", path, body), expected, "{path} put");
        let (status, _, received) = self.call("GET", path, &[], b"");
        assert_eq!((status, received.as_slice()), (200, body), "{path} got");
        let (status, fields, _) = self.call("HEAD", path, &[], b"");
        assert_eq!(
            (status, fields["content-length"].as_str()),
            (200, body.len().to_string().as_str()),
            "{path} head"
        );
    }

    /// The status of a request with basic authentication. `user` is `NAME:PASSWORD`.
    pub fn status_as(&self, user: &str, method: &str, path: &str) -> u16 {
        let credentials = format!("Basic {}", BASE64_STANDARD.encode(user));
        self.call(method, path, &[("authorization", &credentials)], b"").0
    }

    /// Uploads a blob to the CAS.
    pub fn store(&self, blob: &[u8]) -> Digest {
        assert_eq!(self.status("PUT", &format!("/cas/{}", Key::sha256(blob)), blob), 200);
        digest(blob)
    }

    /// Clients on this channel have gRPC's default limit of 4 MiB for a response.
    pub fn channel(&self) -> Channel {
        Channel::from_shared(self.url()).expect("a URL").connect_lazy()
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.addr)
    }

    /// Returns the JSON of `/status`.
    pub fn stats(&self) -> serde_json::Value {
        serde_json::from_slice(&self.call("GET", "/status", &[], b"").2).expect("JSON")
    }

    /// Returns the server's log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("reads")
    }
}

pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    if seed.is_multiple_of(2) {
        bytes.iter_mut().for_each(|byte| *byte = b'a' + *byte % 8);
    }
    bytes
}

pub fn digest(bytes: &[u8]) -> Digest {
    Digest {
        hash: Key::sha256(bytes).to_string(),
        size_bytes: bytes.len() as i64,
    }
}
