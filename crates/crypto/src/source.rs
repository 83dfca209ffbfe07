//! [`KeySource`]: reads a key from a file or from a command.
//!
//! Errors reach the log, so they quote nothing that may be a key or a credential, even if it was put in the wrong place.

use std::fmt;
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use base::MonoTime;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use zeroize::Zeroizing;

use crate::{Error, Result, forbid_core_dumps};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A key has 64 digits. The rest is for white space.
const TEXT_BYTES_MAX: usize = 1024;
/// Marks the failures of a command that may succeed later.
const UNAVAILABLE: ErrorKind = ErrorKind::NotConnected;
const UTF8_BOM: &[u8] = b"\xef\xbb\xbf";
const UTF16_BOMS: [&[u8]; 2] = [b"\xff\xfe", b"\xfe\xff"];

/// Where a key comes from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", tag = "type", rename_all = "kebab-case", deny_unknown_fields)]
pub enum KeySource {
    /// No key. The braces make `serde` reject a path that lacks its type.
    Plaintext {},
    File {
        path: PathBuf,
    },
    Command {
        command: Vec<String>,
    },
}

impl KeySource {
    pub fn is_set(&self) -> bool {
        *self != KeySource::Plaintext {}
    }

    /// Reads the file or runs the command, and returns a key whose size in bytes is one of `sizes`. Blocks, and
    /// [forbids core dumps](forbid_core_dumps).
    pub fn read(&self, sizes: &[usize]) -> Result<Zeroizing<Vec<u8>>> {
        forbid_core_dumps();
        let text = match self {
            KeySource::Plaintext {} => Err(io::Error::other("no key is set")),
            KeySource::File { path } => File::open(path).and_then(read_text),
            KeySource::Command { command } => run(command, COMMAND_TIMEOUT, has_terminal()),
        };
        text.and_then(|text| parse(&text, sizes)).map_err(|error| match self {
            KeySource::Command { .. } if error.kind() == UNAVAILABLE => Error::KeyUnavailable {
                origin: self.to_string(),
                reason: error.to_string(),
            },
            _ => self.failed(error),
        })
    }

    /// Returns true if the key can be read in the background. A pipe is empty after the first read, and a command that has a
    /// terminal may prompt for a password.
    pub fn can_be_polled(&self) -> bool {
        match self {
            KeySource::Plaintext {} => true,
            KeySource::File { path } => !path.metadata().is_ok_and(|found| !found.is_file()),
            KeySource::Command { .. } => !has_terminal(),
        }
    }

    /// Replaces the arguments of a command, for a configuration that is shown to others.
    pub(crate) fn redact(&mut self) {
        if let KeySource::Command { command } = self
            && let Some((program, arguments)) = command.split_first_mut()
        {
            *program = first_word(program);
            arguments.fill("[redacted]".into());
        }
    }

    pub(crate) fn failed(&self, reason: impl fmt::Display) -> Error {
        Error::KeySource {
            origin: self.to_string(),
            reason: reason.to_string(),
        }
    }
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeySource::Plaintext {} => f.write_str("the configuration"),
            KeySource::File { path } if parse(path.as_os_str().as_encoded_bytes(), &[16, 24, 32]).is_ok() => {
                f.write_str("a file whose path looks like the key itself")
            }
            KeySource::File { path } => write!(f, "file {}", base::secret::hide_path(path).display()),
            KeySource::Command { command } => write!(f, "command {:?}", first_word(command.first().map_or("", String::as_str))),
        }
    }
}

impl Serialize for KeySource {
    fn serialize<S: Serializer>(&self, serializer: S) -> std::result::Result<S::Ok, S::Error> {
        KeySource::serialize(self, serializer)
    }
}

/// The derived errors quote the offending value.
impl<'de> Deserialize<'de> for KeySource {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> std::result::Result<KeySource, D::Error> {
        KeySource::deserialize(deserializer).map_err(|_| {
            de::Error::custom(
                "expected { type = \"file\", path = \"FILE\" }, or { type = \"command\", command = [\"PROGRAM\", \"ARGUMENT\"] } \
                 with a program that fetches the key from your KMS",
            )
        })
    }
}

fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// A program's name with spaces is usually a whole command line.
fn first_word(program: &str) -> String {
    match program.split_once(char::is_whitespace) {
        Some((word, _)) => format!("{word} ..."),
        None => program.to_owned(),
    }
}

fn read_text(input: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    // The spare capacity prevents a reallocation, which would leave a copy behind.
    let mut text = Zeroizing::new(Vec::with_capacity(2 * TEXT_BYTES_MAX));
    input.take(TEXT_BYTES_MAX as u64 + 1).read_to_end(&mut text)?;
    Ok(text)
}

fn parse(text: &[u8], sizes: &[usize]) -> io::Result<Zeroizing<Vec<u8>>> {
    let digits = text.strip_prefix(UTF8_BOM).unwrap_or(text).trim_ascii();
    let mut key = Zeroizing::new(vec![0; digits.len() / 2]);
    let found = if text.len() > TEXT_BYTES_MAX {
        format!("more than {TEXT_BYTES_MAX} bytes")
    } else if UTF16_BOMS.iter().any(|bom| text.starts_with(bom)) {
        "text in UTF-16; save it as ASCII".to_owned()
    } else if !digits.iter().all(u8::is_ascii_hexdigit) {
        format!("{} bytes with other characters", digits.len())
    } else if sizes.contains(&key.len()) && hex::decode_to_slice(digits, &mut key).is_ok() {
        return Ok(key);
    } else {
        format!("{} digits", digits.len())
    };
    Err(io::Error::other(format!(
        "expected 64 hexadecimal digits, as `openssl rand -hex 32` prints them, but found {found}"
    )))
}

/// Returns what the command prints. Its standard error is discarded, because a script may trace the key there.
///
/// The command gets a process group of its own, so that a timeout also ends the programs that it has started. With a terminal it
/// does not, because only the foreground group can prompt for a password.
#[allow(
    clippy::disallowed_methods,
    reason = "the standard library cannot wait for a child with a timeout"
)]
fn run(command: &[String], timeout: Duration, has_terminal: bool) -> io::Result<Zeroizing<Vec<u8>>> {
    let (program, arguments) = command.split_first().ok_or(ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    if !has_terminal {
        command.process_group(0);
    }
    let mut child = command.stdout(Stdio::piped()).spawn().map_err(|error| match error.kind() {
        ErrorKind::NotFound if program.contains(char::is_whitespace) => {
            io::Error::other("no such program; it runs without a shell, so list each argument as a string of its own")
        }
        _ => error,
    })?;
    let (deadline, output) = (MonoTime::now() + timeout, child.stdout.take().expect("it is piped"));
    let (sender, receiver) = mpsc::sync_channel(1);
    base::thread::spawn("master-key", move || drop(sender.send(read_text(output))));
    if let Ok(text) = receiver.recv_timeout(timeout) {
        while MonoTime::now() < deadline {
            match child.try_wait()? {
                Some(status) if !status.success() => {
                    let reason = format!("it failed ({status}); run it to see its error");
                    return Err(io::Error::new(UNAVAILABLE, reason));
                }
                // A shell pipeline succeeds even if the program that fetches the key has failed.
                Some(_) if text.as_ref().is_ok_and(|text| text.trim_ascii().is_empty()) => {
                    return Err(io::Error::new(UNAVAILABLE, "it printed nothing; run it to see its error"));
                }
                Some(_) => return text,
                None => std::thread::sleep(EXIT_POLL_INTERVAL),
            }
        }
    }
    if !has_terminal {
        let _already_gone = kill_process_group(Pid::from_child(&child), Signal::KILL);
    }
    child.kill().and_then(|()| child.wait())?;
    Err(io::Error::new(UNAVAILABLE, format!("it did not finish within {timeout:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_command_that_yields_no_key_is_worth_repeating() {
        let is_unavailable = |words: &[&str]| {
            let command = words.iter().map(|word| word.to_string()).collect();
            let source = KeySource::Command { command };
            matches!(source.read(&[32]), Err(Error::KeyUnavailable { .. }))
        };
        assert!(is_unavailable(&["false"]) && is_unavailable(&["sh", "-c", "false | cat"]));
        assert!(!is_unavailable(&["echo", "no key"]) && !is_unavailable(&["/no/such/program"]));
    }

    #[test]
    fn a_command_that_hangs_is_ended() {
        for script in ["exec sleep 600", "exec sleep 600 >&-"] {
            for has_terminal in [false, true] {
                let command = ["sh", "-c", script].map(String::from);
                let error = run(&command, Duration::from_millis(50), has_terminal).unwrap_err();
                assert!(error.to_string().contains("did not finish"), "{error}");
            }
        }
    }

    #[test]
    fn the_children_of_a_command_that_hangs_are_ended() {
        let dir = tempfile::tempdir().unwrap();
        let fifo = dir.path().join("fifo");
        assert!(Command::new("mkfifo").arg(&fifo).status().unwrap().success());
        let command = ["sh", "-c", "sleep 100 > \"$0\"; :", fifo.to_str().unwrap()].map(String::from);
        let (sender, ended) = mpsc::channel();
        // The read returns when `sleep` has started and ended.
        base::thread::spawn("reader", move || sender.send(std::fs::read(fifo).is_ok()));
        // On a busy machine, the timeout can come before `sleep` starts.
        let has_ended = (0..8).any(|attempt| {
            run(&command, Duration::from_millis(100 << attempt), false).unwrap_err();
            ended.recv_timeout(Duration::from_secs(1)) == Ok(true)
        });
        assert!(has_ended);
    }
}
