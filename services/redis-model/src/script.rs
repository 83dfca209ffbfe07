//! Lua scripts: `EVAL`, `EVALSHA`, their read-only forms, and `SCRIPT`.
//!
//! A script runs inside the transaction of its command, so it is atomic over any keys, declared or not. It runs again if that
//! transaction conflicts. As in Redis, a script that raises an error keeps its earlier writes. A script that exceeds a limit keeps
//! none.
//!
//! Scripts are stored in the cluster, so `EVALSHA` works on every proxy. Each thread has one interpreter (`vm`), which caches the
//! compiled functions. `sandbox.lua` decides what a script can reach, and `guard` enforces the limits. `read_ahead`
//! predicts undeclared keys, and the members of large collections.

mod api;
mod bit;
mod cjson;
mod cmsgpack;
mod convert;
mod guard;
mod library;
mod pattern;
mod random;
mod read_ahead;
mod strings;
mod structs;
#[cfg(test)]
mod tests;
mod vm;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use sha1::{Digest as _, Sha1};

use crate::context::{Context, Failure, Outcome};
use crate::{Reply, parse_integer};

/// The longest script. Lua's compiler cannot be interrupted, and takes quadratic time on some inputs.
const SOURCE_BYTES_MAX: usize = 512 << 10;
const NO_SCRIPT: &str = "NOSCRIPT No matching script. Please use EVAL.";

/// What one run of a script may do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The elapsed time, including that of the script's commands. A request to the cluster counts for at most 50 ms.
    pub time_max: Duration,
    /// Bytes of memory, including garbage that is not yet collected.
    pub memory_max: usize,
    /// Whether a script may call `FLUSHDB` and `FLUSHALL`.
    pub may_flush: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            time_max: Duration::from_secs(5),
            memory_max: 64 << 20,
            may_flush: true,
        }
    }
}

/// The commands that a user's scripts may call; see [`Command::restrict`](crate::Command::restrict).
#[derive(Debug)]
pub struct Permissions {
    /// The name of the user in error replies.
    pub user: String,
    /// In lowercase. A single subcommand is `command|subcommand`.
    pub commands: BTreeSet<String>,
}

impl Permissions {
    /// Returns the error reply if the command `name`, whose first argument is `first`, is not allowed.
    fn check(&self, name: &str, first: Option<&Bytes>) -> Result<(), Reply> {
        let allows_subcommand = |word: &Bytes| {
            let mut subcommands = self
                .commands
                .iter()
                .filter_map(|allowed| allowed.strip_prefix(name)?.strip_prefix('|'));
            subcommands.any(|allowed| word.eq_ignore_ascii_case(allowed.as_bytes()))
        };
        if self.commands.contains(name) || first.is_some_and(allows_subcommand) {
            return Ok(());
        }
        let user = &self.user;
        Err(Reply::error(format!(
            "NOPERM User {user} has no permissions to run the '{name}' command"
        )))
    }
}

/// The scripting state that all threads share.
pub(crate) struct Scripts {
    limits: Limits,
}

impl Scripts {
    pub(crate) fn new(limits: Limits) -> Scripts {
        Scripts { limits }
    }
}

/// The source of a script.
struct Script<'a> {
    sha: &'a str,
    /// The source without its `#!lua` line.
    code: &'a [u8],
    /// `None` if there is no such line, or else whether it has the flag `no-writes`.
    declares_no_writes: Option<bool>,
}

impl<'a> Script<'a> {
    fn parse(sha: &'a str, source: &'a [u8]) -> Outcome<Script<'a>> {
        if source.len() > SOURCE_BYTES_MAX {
            let bytes = source.len();
            return Err(format!("ERR the script has {bytes} bytes, and the limit is {SOURCE_BYTES_MAX}").into());
        }
        let mut script = Script {
            sha,
            code: source,
            declares_no_writes: None,
        };
        if source.starts_with(b"#!") {
            let end = memchr::memchr(b'\n', source).ok_or("ERR Invalid script shebang")?;
            // The line break stays, so that line numbers do not change.
            let (shebang, code) = source.split_at(end);
            script.code = code;
            script.declares_no_writes = Some(parse_shebang(&String::from_utf8_lossy(shebang))?);
        }
        Ok(script)
    }
}

/// Returns true if the line has the flag `no-writes`. The other flags have no effect here.
fn parse_shebang(line: &str) -> Outcome<bool> {
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().unwrap_or_default();
    if engine != "#!lua" {
        return Err(format!("ERR Unexpected engine in script shebang: {engine}").into());
    }
    let mut no_writes = false;
    for word in words {
        let flags = word.strip_prefix("flags=");
        let flags = flags.ok_or_else(|| format!("ERR Unknown lua shebang option: {word}"))?;
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => no_writes = true,
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return Err(format!("ERR Unexpected flag in script shebang: {flag}").into()),
            }
        }
    }
    Ok(no_writes)
}

/// Runs `EVAL`, `EVALSHA`, `EVAL_RO` or `EVALSHA_RO`.
pub(crate) fn eval(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    eval_with(cx, args, None)
}

/// Like [`eval`]. With `permissions`, the script can call only their commands.
pub(crate) fn eval_with(cx: &mut Context<'_>, args: &[Bytes], permissions: Option<&Permissions>) -> Outcome {
    let [name, source_or_sha, key_count, rest @ ..] = args else {
        return Err("ERR wrong number of arguments for 'eval' command".into());
    };
    let name = name.to_ascii_lowercase();
    let (is_by_sha, is_read_only) = (name.starts_with(b"evalsha"), name.ends_with(b"_ro"));
    if is_by_sha && source_or_sha.len() != 40 {
        return Err(NO_SCRIPT.into());
    }
    let key_count = parse_integer(key_count).ok_or("ERR value is not an integer or out of range")?;
    let key_count = usize::try_from(key_count).map_err(|_negative| "ERR Number of keys can't be negative")?;
    let (keys, argv) = rest
        .split_at_checked(key_count)
        .ok_or("ERR Number of keys can't be greater than number of args")?;

    let sha = if is_by_sha {
        String::from_utf8_lossy(source_or_sha).to_ascii_lowercase()
    } else {
        sha1_hex(source_or_sha)
    };
    let source = if is_by_sha {
        cx.script_get(sha.as_bytes())?.ok_or(NO_SCRIPT)?
    } else {
        store(cx, &sha, source_or_sha)?;
        source_or_sha.clone()
    };
    let script = Script::parse(&sha, &source)?;
    if is_read_only && script.declares_no_writes == Some(false) {
        return Err("ERR Can not execute a script with write flag using *_ro command.".into());
    }
    let limits = cx.scripts().limits.clone();
    let mut host = api::Host {
        is_read_only: is_read_only || script.declares_no_writes == Some(true),
        may_flush: limits.may_flush,
        permissions,
        read_ahead: Default::default(),
        cx,
    };
    argv.iter().for_each(|arg| host.read_ahead.remember(arg));
    // `SELECT` lasts until the end of the script.
    let db = host.cx.db;
    let outcome = vm::run(&script, keys, argv, &limits, &mut host);
    host.cx.db = db;
    outcome
}

/// Runs `SCRIPT`.
pub(crate) fn script(cx: &mut Context<'_>, args: &[Bytes]) -> Outcome {
    let [_, subcommand, rest @ ..] = args else {
        return Err("ERR wrong number of arguments for 'script' command".into());
    };
    let name = String::from_utf8_lossy(subcommand).to_ascii_lowercase();
    let is_mode = |word: &Bytes| word.eq_ignore_ascii_case(b"sync") || word.eq_ignore_ascii_case(b"async");
    match (name.as_str(), rest) {
        ("load", [source]) => {
            let sha = sha1_hex(source);
            store(cx, &sha, source)?;
            Ok(Reply::bulk(sha))
        }
        ("exists", [_, ..]) => {
            let exists = |sha: &Bytes| {
                let is_stored = sha.len() == 40 && cx.script_get(&sha.to_ascii_lowercase())?.is_some();
                Ok(Reply::Integer(is_stored.into()))
            };
            rest.iter().map(exists).collect::<Outcome<_>>().map(Reply::Array)
        }
        ("flush", _) if rest.len() <= 1 && rest.iter().all(is_mode) => cx.script_flush().map(|()| Reply::OK),
        ("flush", _) => Err("ERR SCRIPT FLUSH only support SYNC|ASYNC option".into()),
        // No script needs to be killed, because the time limit ends it.
        ("kill", []) => Err("NOTBUSY No scripts in execution right now.".into()),
        ("help", []) => {
            let lines = [
                "SCRIPT <subcommand> [<arg> ...]. Subcommands are:",
                "EXISTS <sha1> [<sha1> ...]",
                "FLUSH [ASYNC|SYNC]",
                "LOAD <script>",
            ];
            Ok(Reply::Array(lines.map(Reply::status).into()))
        }
        ("debug", _) => Err("ERR SCRIPT DEBUG is not supported on a Ferrite pool".into()),
        ("load" | "exists" | "kill" | "help", _) => {
            Err(format!("ERR wrong number of arguments for 'script|{name}' command").into())
        }
        _ => {
            let shown = String::from_utf8_lossy(subcommand);
            Err(format!("ERR unknown subcommand '{shown:.128}'. Try SCRIPT HELP.").into())
        }
    }
}

/// Stores a script in the cluster if it compiles, unless it is already there.
fn store(cx: &mut Context<'_>, sha: &str, source: &Bytes) -> Outcome<()> {
    if cx.script_get(sha.as_bytes())?.is_none() {
        vm::check_syntax(&Script::parse(sha, source)?, &cx.scripts().limits)?;
        cx.script_put(sha.as_bytes(), source.clone())?;
    }
    Ok(())
}

fn sha1_hex(data: &[u8]) -> String {
    hex::encode(Sha1::digest(data))
}

/// The failure of a script that exceeded a limit.
fn discard(reason: impl std::fmt::Display) -> Failure {
    Failure::Discard(format!("ERR {reason}: the script was stopped, and none of its writes were applied").into())
}
