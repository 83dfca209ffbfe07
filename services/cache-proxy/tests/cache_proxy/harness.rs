//! Runs real servers and the proxy as processes, and provides a minimal client.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use cache_proxy::resp::reply::{Found, ReplyScanner, Value};
use cache_proxy::resp::write;
pub use testkit::free_port;

/// Only detects a hang. It is shorter than a `timeout-request` of a minute, which a test can use as no timeout.
const REPLY_WAIT: Duration = Duration::from_secs(55);

/// A child process that is killed on drop.
pub struct Process(pub Child);

impl Process {
    pub fn kill(&mut self) {
        let _gone = self.0.kill();
        let _reaped = self.0.wait();
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_raw(self.0.id() as i32).expect("has an id");
        rustix::process::kill_process(pid, signal).expect("can be signalled");
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Finds a program that a Debian package installs.
pub fn program(name: &str, package: &str) -> PathBuf {
    let dirs = ["/usr/bin", "/usr/sbin", "/usr/local/bin", "/usr/lib/redis/modules"];
    let found = dirs.iter().map(|dir| Path::new(dir).join(name)).find(|path| path.exists());
    found.unwrap_or_else(|| panic!("{name} is missing: apt-get install {package}"))
}

/// Waits up to 40 seconds for `done` to hold.
pub fn eventually(what: &str, done: impl FnMut() -> bool) {
    testkit::Wait::up_to(Duration::from_secs(40))
        .every_ms(20)
        .must_hold(what, done);
}

pub struct Server {
    pub process: Process,
    pub addr: String,
    pub port: u16,
    _dir: tempfile::TempDir,
}

fn spawn(command: &mut Command) -> Process {
    Process(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("starts"))
}

/// Starts a Redis server with extra arguments.
pub fn redis_with(args: &[&str]) -> Server {
    redis_at(free_port(), args)
}

pub fn redis_at(port: u16, args: &[&str]) -> Server {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(program("redis-server", "redis-server"));
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--dir"]);
    command.arg(dir.path()).args(args);
    serve(&mut command, port, dir)
}

/// Starts a server with its data in `dir`, and waits until it listens on `port`.
pub fn serve(command: &mut Command, port: u16, dir: tempfile::TempDir) -> Server {
    let process = spawn(command);
    let addr = format!("127.0.0.1:{port}");
    let what = format!("{} listens", command.get_program().display());
    eventually(&what, || TcpStream::connect(&addr).is_ok());
    Server {
        process,
        addr,
        port,
        _dir: dir,
    }
}

pub fn redis() -> Server {
    redis_with(&[])
}

pub fn memcached() -> Server {
    let port = free_port();
    let mut command = Command::new(program("memcached", "memcached"));
    command.args(["-u", "nobody", "-l", "127.0.0.1", "-p", &port.to_string()]);
    serve(&mut command, port, tempfile::tempdir().expect("a directory"))
}

/// Starts twemproxy with `config`, which must listen on `port`.
pub fn nutcracker(config: &str, port: u16) -> Server {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("nutcracker.yml");
    std::fs::write(&file, config).expect("writes");
    let mut command = Command::new(program("nutcracker", "nutcracker"));
    command.arg("-c").arg(&file).arg("-p").arg(dir.path().join("pid"));
    command
        .arg("-o")
        .arg(dir.path().join("log"))
        .args(["-a", "127.0.0.1", "-s", &free_port().to_string()]);
    serve(&mut command, port, dir)
}

pub struct Proxy {
    pub process: Process,
    /// The addresses of the pools in order, then that of the admin listener, if any.
    pub addrs: Vec<String>,
    pub file: PathBuf,
    dir: tempfile::TempDir,
}

impl Proxy {
    pub fn start(config: &str) -> Proxy {
        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("proxy.toml");
        std::fs::write(&file, config).expect("writes");
        Proxy::start_with(file, dir)
    }

    /// Starts the proxy with an existing configuration file. The log is written to `dir`.
    pub fn start_with(file: PathBuf, dir: tempfile::TempDir) -> Proxy {
        let log = std::fs::File::create(dir.path().join("log")).expect("a log");
        let mut child = Command::new(env!("CARGO_BIN_EXE_ferrite-cache-proxy"))
            .args(["serve", "--config"])
            .arg(&file)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .expect("starts");
        let out = child.stdout.take().expect("is piped");
        let mut addrs = Vec::new();
        for line in BufReader::new(out).lines() {
            let line = line.expect("is text");
            if line == "ready" {
                break;
            }
            addrs.push(line.rsplit(' ').next().expect("has words").to_owned());
        }
        let proxy = Proxy {
            process: Process(child),
            addrs,
            file,
            dir,
        };
        assert!(!proxy.addrs.is_empty(), "did not start: {}", proxy.log());
        proxy
    }

    /// Replaces the configuration file and signals the proxy. It does not wait for the reload.
    pub fn reload(&self, config: &str) {
        let staging = self.file.with_extension("new");
        std::fs::write(&staging, config).expect("writes");
        std::fs::rename(&staging, &self.file).expect("renames");
        self.process.signal(rustix::process::Signal::HUP);
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    pub fn client(&self) -> Client {
        Client::connect(&self.addrs[0])
    }
}

/// Returns the configuration of a Redis pool with extra options. The default timeouts are longer than a stall of a busy machine,
/// and shorter than that of [`Client`].
pub fn pool(servers: &[&Server], options: &str) -> String {
    let list: Vec<_> = servers.iter().map(|server| format!("{:?}", server.addr)).collect();
    let mut timeouts = String::new();
    for (name, span) in [("timeout-connect", "10s"), ("timeout-request", "15s")] {
        if !options.contains(name) {
            timeouts += &format!("{name} = \"{span}\"\n");
        }
    }
    format!(
        "[server]\nthreads = 2\n[[pools]]\nname = \"main\"\nlisten = \"127.0.0.1:0\"\nservers = [{}]\n{timeouts}{options}\n",
        list.join(", ")
    )
}

pub struct Client {
    pub io: TcpStream,
    read: Vec<u8>,
}

impl Client {
    pub fn connect(addr: &str) -> Client {
        Client::over(TcpStream::connect(addr).expect("connects"))
    }

    pub fn over(io: TcpStream) -> Client {
        io.set_read_timeout(Some(REPLY_WAIT)).expect("takes a timeout");
        io.set_nodelay(true).expect("takes an option");
        Client { io, read: Vec::new() }
    }

    pub fn send(&mut self, bytes: &[u8]) {
        self.io.write_all(bytes).expect("sends");
    }

    pub fn command(&mut self, words: &str) {
        let words: Vec<_> = words.split(' ').map(str::as_bytes).collect();
        let mut request = Vec::new();
        write::request(&mut request, &words);
        self.send(&request);
    }

    /// Returns the next raw reply, or `None` if the connection closes.
    pub fn reply(&mut self) -> Option<Vec<u8>> {
        loop {
            let mut scanner = ReplyScanner::default();
            if let Found::Reply(len) = scanner.scan(&self.read, usize::MAX).expect("is well-formed") {
                let rest = self.read.split_off(len);
                return Some(std::mem::replace(&mut self.read, rest));
            }
            if !self.fill() {
                return None;
            }
        }
    }

    fn fill(&mut self) -> bool {
        let mut buffer = [0u8; 65536];
        let count = loop {
            match self.io.read(&mut buffer).map_err(|error| error.kind()) {
                // The kernel does not restart a read that has a timeout, as when this process was paused.
                Err(std::io::ErrorKind::Interrupted) => {}
                Err(std::io::ErrorKind::WouldBlock) => panic!("no reply in time"),
                read => break read.unwrap_or(0),
            }
        };
        self.read.extend_from_slice(&buffer[..count]);
        count > 0
    }

    /// Returns the next line without its line end.
    pub fn line(&mut self) -> String {
        loop {
            if let Some(end) = self.read.windows(2).position(|two| two == b"\r\n") {
                let rest = self.read.split_off(end + 2);
                let line = std::mem::replace(&mut self.read, rest);
                return String::from_utf8_lossy(&line[..end]).into_owned();
            }
            assert!(self.fill(), "the connection ended");
        }
    }

    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        while self.read.len() < count {
            assert!(self.fill(), "the connection ended");
        }
        let rest = self.read.split_off(count);
        std::mem::replace(&mut self.read, rest)
    }

    pub fn is_closed(&mut self) -> bool {
        self.read.clear();
        !self.fill()
    }

    /// Sends a space-separated command, and returns its reply as text, a number, `(nil)` or a list in brackets.
    pub fn ask(&mut self, words: &str) -> String {
        self.command(words);
        self.answer()
    }

    pub fn answer(&mut self) -> String {
        let reply = self.reply().expect("a reply");
        short(&reply)
    }
}

pub fn short(reply: &[u8]) -> String {
    match Value::read(reply) {
        Some(value) => format_value(&value),
        None => String::from_utf8_lossy(reply).into_owned(),
    }
}

fn format_value(value: &Value) -> String {
    match value {
        Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        Value::Error(text) => format!("!{text}"),
        Value::Integer(value) => value.to_string(),
        Value::Null => "(nil)".into(),
        Value::List(list) => format!("[{}]", list.iter().map(format_value).collect::<Vec<_>>().join(" ")),
    }
}

/// Returns the status code and the body of the response to an HTTP `GET`, each on its own line.
pub fn http(addr: &str, path: &str) -> String {
    let response = test_cluster::Request::new("GET", addr, path).send("").expect("a response");
    format!("{}\n{}", response.status, response.text())
}

/// Sends inline commands to a Unix socket, and returns all raw replies.
pub fn ask_unix(path: &Path, commands: &str) -> String {
    let mut io = std::os::unix::net::UnixStream::connect(path).expect("connects");
    io.set_read_timeout(Some(REPLY_WAIT)).expect("takes a timeout");
    io.write_all(format!("{commands}\r\n").as_bytes()).expect("sends");
    io.shutdown(std::net::Shutdown::Write).expect("is connected");
    let mut text = String::new();
    io.read_to_string(&mut text).expect("reads");
    text
}

/// Starts a Redis server that also listens on the Unix socket `path`.
pub fn redis_on_socket(path: &Path) -> Server {
    let server = redis_with(&["--unixsocket", path.to_str().expect("is text")]);
    // Redis replies only once all of its listeners are open.
    assert_eq!(Client::connect(&server.addr).ask("PING"), "PONG");
    server
}
