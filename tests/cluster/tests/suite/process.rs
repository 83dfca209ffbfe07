//! Tests the real binary's output and exit behaviour, as users and supervisors see them.

mod addresses;
mod command_line;
mod corruption;
mod encryption;
mod full_disk;
mod health;
mod logs;
mod power;
mod reload;
mod repair;
mod running;
mod silent_store;
mod startup_errors;
mod supervisors;
mod support_bundle;
mod tenants;
mod throwaway;
mod tls;

use std::fs::File;
use std::io::Read;
use std::path::Path;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::time::Duration;

use testkit::{Process, Wait};

/// The default timeout. It is generous because the machine may be busy, and a passing test never waits this long.
const TIMEOUT: Duration = Duration::from_secs(20);

fn ferrite(args: &[&str]) -> Command {
    let mut command = Command::new(test_cluster::ferrite());
    command.args(args).env_remove("FERRITE_CONFIG").stdin(Stdio::null());
    command
}

/// Runs a command to completion.
fn run(args: &[&str]) -> Output {
    ferrite(args).output().expect("the binary runs")
}

/// Flags that make the server pick free ports.
const FREE: [&str; 6] = [
    "--addr",
    "127.0.0.1:0",
    "--pd-addr",
    "127.0.0.1:0",
    "--status-addr",
    "127.0.0.1:0",
];

/// Runs a server on `data_dir` that is expected to fail at startup.
fn run_in(data_dir: &Path, args: &[&str]) -> Output {
    let mut command = ferrite(&["server"]);
    let free = FREE.chunks(2).filter(|flag| !args.contains(&flag[0]));
    command.args(free.flatten()).arg("--data-dir").arg(data_dir).args(args);
    command.output().expect("the binary runs")
}

fn stderr(output: &Output) -> &str {
    std::str::from_utf8(&output.stderr).expect("standard error is text")
}

/// Asserts that startup failed with exit code 2 and one error line that contains `wanted`.
fn assert_rejected(output: &Output, wanted: &str) {
    let reported: Vec<&str> = stderr(output).lines().filter(|line| line.starts_with("ferrite: ")).collect();
    assert_eq!(
        reported.len(),
        1,
        "expected one line with the reason; standard error was: {}",
        stderr(output)
    );
    assert!(reported[0].contains(wanted), "expected {wanted:?} in {:?}", reported[0]);
    assert_eq!(output.status.code(), Some(2), "{}", reported[0]);
    assert!(output.stdout.is_empty(), "messages went to standard output");
}

/// A server process that picks its own ports and logs JSON, killed when dropped.
struct Server {
    child: Process,
    log: File,
    /// The start of a line that the process is still writing.
    unfinished: Vec<u8>,
    /// Log events as JSON objects, and other lines as strings.
    seen: Vec<serde_json::Value>,
    _log_dir: tempfile::TempDir,
}

impl Server {
    fn start(data_dir: &Path, args: &[&str]) -> Server {
        let mut command = ferrite(&["server"]);
        command
            .args(FREE)
            .arg("--data-dir")
            .arg(data_dir)
            .args(["--log-format", "json"])
            .args(args);
        let log_dir = tempfile::tempdir().expect("a temporary directory");
        Server {
            child: Process::start("ferrite", &mut command, log_dir.path()).expect("the binary runs"),
            log: File::open(Process::log_path("ferrite", log_dir.path())).expect("open the log"),
            unfinished: Vec::new(),
            seen: Vec::new(),
            _log_dir: log_dir,
        }
    }

    /// Adds the new lines of the log to `seen`.
    fn read_log(&mut self) {
        self.log.read_to_end(&mut self.unfinished).expect("read the log");
        let end = self.unfinished.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let lines: Vec<u8> = self.unfinished.drain(..end).collect();
        let event = |line: &str| serde_json::from_str(line).unwrap_or_else(|_| serde_json::Value::from(line));
        self.seen.extend(String::from_utf8_lossy(&lines).lines().map(event));
    }

    /// Waits for the log line `message` and returns its field `field`.
    fn logged(&mut self, message: &str, field: &str) -> String {
        let of = |event: &serde_json::Value| {
            let fields = &event["fields"];
            (fields["message"] == message).then(|| fields[field].as_str().unwrap_or_default().to_owned())
        };
        let found = testkit::wait_until(&format!("{message:?} is logged"), TIMEOUT, || {
            let alive = self.child.check_alive();
            self.read_log();
            match self.seen.iter().find_map(of) {
                None => alive.map(|()| None),
                found => Ok(found),
            }
        });
        found.unwrap_or_else(|error| panic!("no log line {message:?} ({error}); the log was {:#?}", self.seen))
    }

    /// Waits until the process ends, and returns the lines that are not log events.
    fn messages(&mut self) -> Vec<String> {
        self.wait();
        self.read_log();
        self.seen.iter().filter_map(|line| line.as_str().map(str::to_owned)).collect()
    }

    fn has_logged(&mut self, message: &str) -> bool {
        self.read_log();
        self.seen.iter().any(|event| event["fields"]["message"] == message)
    }

    fn status_url(&mut self) -> String {
        self.logged("status port", "url")
    }

    fn signal(&self, signal: rustix::process::Signal) {
        self.child.signal(signal).expect("the process is running");
    }

    /// Waits until the process ends.
    fn wait(&mut self) -> ExitStatus {
        self.child.wait(TIMEOUT).expect("the process ends")
    }
}

/// Polls `ask` until it returns a value.
fn must<T>(what: &str, ask: impl FnMut() -> Option<T>) -> T {
    Wait::up_to(TIMEOUT).every_ms(5).must_get(what, ask)
}

/// Sends `GET url`, and returns the status code and body.
fn get(url: &str) -> (u16, String) {
    http("GET", url, &[], "")
}

fn http(method: &str, url: &str, headers: &[(&str, &str)], body: &str) -> (u16, String) {
    let request = test_cluster::Request::new(method, url.strip_prefix("http://").expect("an http URL"), "");
    let response = request.headers(headers).send(body).expect("a response");
    (response.status, response.text())
}
