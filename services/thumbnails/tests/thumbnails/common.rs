//! Test helpers: a server process, a minimal HTTP client, and sample images.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use thumbnails::codec::{Meta, jpeg, png};
use thumbnails::picture::{Picture, Samples};

/// A running service; killed when dropped.
pub struct Server {
    child: Child,
    pub addr: String,
    pub status_addr: String,
    /// Stays open, because the server may print more addresses.
    _stdout: BufReader<ChildStdout>,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// An HTTP response, with lowercase header names.
pub struct Response {
    pub status: u16,
    pub headers: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

impl Response {
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    #[track_caller]
    pub fn must_fail(&self, status: u16, message: &str) {
        assert!(
            self.status == status && self.text().contains(message),
            "{} {:.200}",
            self.status,
            self.text()
        );
    }

    /// Returns the format, width and height of the image in the body.
    pub fn picture(&self) -> (&'static str, u32, u32) {
        let info = thumbnails::header::read(&self.body, 1000)
            .unwrap_or_else(|error| panic!("{} {error}: {:.200}", self.status, self.text()));
        (info.format.name(), info.width, info.height)
    }
}

impl Server {
    /// Starts a server for the sources in `root` with the configuration `toml`. It accepts unsigned URLs unless `toml` sets keys.
    pub fn start(root: &Path, toml: &str) -> Server {
        let mut config = tempfile::NamedTempFile::new().expect("a file");
        config.write_all(toml.as_bytes()).expect("writes");
        let mut command = Server::command(root);
        command.arg("--config").arg(config.path());
        if !toml.contains("keys =") {
            command.arg("--allow-unsigned");
        }
        Server::spawn(&mut command)
    }

    /// Like [`Server::start`], with environment variables instead of a configuration file.
    pub fn with_env(root: &Path, env: &[(&str, &str)]) -> Server {
        Server::spawn(Server::command(root).arg("--allow-unsigned").envs(env.iter().copied()))
    }

    fn command(root: &Path) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_ferrite-thumbnails"));
        command
            .args([
                "serve",
                "--addr",
                "127.0.0.1:0",
                "--status-addr",
                "127.0.0.1:0",
                "--local-root",
            ])
            .arg(root);
        command
    }

    fn spawn(command: &mut Command) -> Server {
        let mut child = command
            .stdout(Stdio::piped())
            .stderr(Stdio::inherit())
            .spawn()
            .expect("starts");
        let mut out = BufReader::new(child.stdout.take().expect("is piped"));
        let mut line = |start: &str| {
            let mut line = String::new();
            out.read_line(&mut line).expect("prints its address");
            line.trim()
                .strip_prefix(start)
                .unwrap_or_else(|| panic!("{line:?}"))
                .to_owned()
        };
        Server {
            addr: line("listening on "),
            status_addr: line("status on "),
            child,
            _stdout: out,
        }
    }

    pub fn get(&self, path: &str) -> Response {
        self.call("GET", path, &[])
    }

    pub fn call(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> Response {
        call(&self.addr, method, path, headers)
    }

    /// Returns the sum of all series of a metric that start with `name`.
    pub fn metric(&self, name: &str) -> f64 {
        let page = call(&self.status_addr, "GET", "/metrics", &[]).body;
        let page = String::from_utf8(page).expect("text");
        let lines = page
            .lines()
            .filter(|line| line.starts_with(name))
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        lines.sum()
    }

    /// Resident memory, in bytes.
    pub fn rss(&self) -> u64 {
        let path = format!("/proc/{}/statm", self.child.id());
        let text = std::fs::read_to_string(path).expect("it runs");
        let pages: u64 = text.split(' ').nth(1).expect("has a second field").parse().expect("a number");
        pages * 4096
    }
}

/// Sends one request on a new connection.
pub fn call(addr: &str, method: &str, path: &str, headers: &[(&str, &str)]) -> Response {
    let request = test_cluster::Request::new(method, addr, path).headers(headers);
    let test_cluster::Response { status, headers, body } =
        request.timeout(Duration::from_secs(300)).send("").expect("a response");
    Response { status, headers, body }
}

/// Polls until `holds` returns true. The timeout is generous, because the machine may be busy.
pub fn wait_until(what: &str, holds: impl FnMut() -> bool) {
    testkit::Wait::up_to(Duration::from_secs(60))
        .every_ms(10)
        .must_hold(what, holds);
}

/// Returns true if a file below `path` has the middle of `bytes`.
pub fn is_on_disk(path: &Path, bytes: &[u8]) -> bool {
    let middle = &bytes[bytes.len() / 2..][..32];
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| is_on_disk(&entry.path(), bytes)),
        Err(_) => std::fs::read(path).is_ok_and(|file| memchr::memmem::find(&file, middle).is_some()),
    }
}

/// Returns a PNG that the cache cannot compress, so that [`is_on_disk`] finds it.
pub fn noise_png(seed: u8, side: u32) -> Vec<u8> {
    let hashes = (0u32..).flat_map(|number| blob_store::Key::sha256(&[&[seed][..], &number.to_le_bytes()].concat()).0);
    let pixels = hashes.take(3 * (side * side) as usize).collect();
    to_png(&Picture::new(side, side, Samples::Rgb, pixels).expect("fits"))
}

/// Returns an image with four quadrants: red and green at the top, blue and white at the bottom.
pub fn quarters(width: u32, height: u32) -> Picture {
    let pixels = (0..height).flat_map(|y| {
        (0..width).flat_map(move |x| match (x < width / 2, y < height / 2) {
            (true, true) => [220, 30, 30],
            (false, true) => [30, 200, 30],
            (true, false) => [30, 30, 220],
            (false, false) => [250, 250, 250],
        })
    });
    Picture::new(width, height, Samples::Rgb, pixels.collect()).expect("fits")
}

pub fn to_jpeg(picture: &Picture, meta: Meta<'_>, progressive: bool) -> Vec<u8> {
    let settings = jpeg::Settings {
        quality: 90,
        progressive,
        full_chroma: true,
    };
    jpeg::encode(picture, settings, meta).expect("encodes")
}

pub fn to_png(picture: &Picture) -> Vec<u8> {
    png::encode(picture, png::Settings { colors: 0 }, Meta::default()).expect("encodes")
}
