//! The `redis` table, through which a script runs commands.

use std::rc::Rc;

use bytes::Bytes;
use mlua::{Lua, MultiValue, Result, Value};

use super::library::{Call, Library, State, as_number};
use super::read_ahead::ReadAhead;
use super::{Permissions, convert, sha1_hex};
use crate::command::accepts;
use crate::commands::table::arity;
use crate::context::{Context, Failure, Outcome};
use crate::{Command, Protocol, Reply, format_double, lookup};

const CONSTANTS: [(&str, i32); 10] = [
    ("LOG_DEBUG", 0),
    ("LOG_VERBOSE", 1),
    ("LOG_NOTICE", 2),
    ("LOG_WARNING", 3),
    ("REPL_NONE", 0),
    ("REPL_AOF", 1),
    ("REPL_SLAVE", 2),
    ("REPL_REPLICA", 2),
    ("REPL_ALL", 3),
    ("REDIS_VERSION_NUM", 0x07_00_00),
];

/// An error reply that is being raised. Scripts see it as a table with the field `err`.
#[derive(Debug, thiserror::Error)]
#[error("{}", String::from_utf8_lossy(.0))]
pub struct CommandError(pub Bytes);

/// The transaction that a script runs in.
pub struct Host<'a, 'cx> {
    pub cx: &'a mut Context<'cx>,
    pub is_read_only: bool,
    pub may_flush: bool,
    pub permissions: Option<&'a Permissions>,
    pub read_ahead: ReadAhead,
}

impl Host<'_, '_> {
    /// Implements `redis.call`, which `raises` an error reply, and `redis.pcall`, which returns it.
    pub fn call(&mut self, lua: &Lua, state: &State, args: MultiValue, raises: bool) -> Result<Value> {
        state.guard.check()?;
        let protocol = state.settings.get().protocol;
        let command = to_words(state, args)?.and_then(|words| self.parse(words, protocol));
        let reply = match command.map(|command| self.run(&command)) {
            Ok(Ok(reply)) | Err(reply) => reply,
            Ok(Err(Failure::Reply(text))) => Reply::Error(text),
            Ok(Err(failure)) => return Err(state.guard.stop(failure)),
        };
        match reply {
            Reply::Error(text) if raises => Err(mlua::Error::external(CommandError(text))),
            reply => convert::to_lua(lua, &reply, protocol),
        }
    }

    fn run(&mut self, command: &Command) -> Outcome {
        self.read_ahead.prepare(self.cx, command)?;
        let reply = self.cx.call(command)?;
        self.read_ahead.remember_items(&reply);
        Ok(reply)
    }

    fn parse(&self, words: Vec<Bytes>, protocol: Protocol) -> std::result::Result<Command, Reply> {
        let Some(name) = words.first() else {
            return Err(Reply::error(
                "ERR Please specify at least one argument for this redis lib call",
            ));
        };
        let problem = match lookup(name).and_then(|spec| Some((spec, arity(spec, &words)?))) {
            None => "ERR Unknown Redis command called from script",
            Some((_, arity)) if !accepts(arity, words.len()) => "ERR Wrong number of args calling Redis command from script",
            Some((spec, _)) if !spec.is_allowed_in_scripts() => "ERR This Redis command is not allowed from script",
            Some((spec, _)) if self.is_read_only && spec.is_write() => {
                "ERR Write commands are not allowed from read-only scripts."
            }
            Some((spec, _)) if !self.may_flush && matches!(spec.name, "flushdb" | "flushall") => {
                "ERR scripts may not flush: set admin = true in the pool's configuration"
            }
            Some((spec, _)) => {
                if let Some(permissions) = self.permissions {
                    permissions.check(spec.name, words.get(1))?;
                }
                return Command::parse(words, self.cx.db, protocol);
            }
        };
        Err(Reply::error(problem))
    }
}

/// Converts the arguments of `redis.call`. The inner error is the reply if one has the wrong type.
fn to_words(state: &State, args: MultiValue) -> Result<std::result::Result<Vec<Bytes>, Reply>> {
    // One large string can be passed thousands of times.
    let mut reservation = state.guard.reservation();
    let mut words = Vec::with_capacity(args.len());
    for arg in args {
        words.push(match (&arg, as_number(&arg)) {
            (Value::String(string), _) => {
                let bytes = string.as_bytes();
                reservation.grow(bytes.len())?;
                Bytes::copy_from_slice(&bytes)
            }
            (_, Some(number)) => format_double(number).into(),
            _ => {
                let text = "ERR Lua redis lib command arguments must be strings or integers";
                return Ok(Err(Reply::error(text)));
            }
        });
    }
    Ok(Ok(words))
}

/// Creates the `redis` table, except for `call` and `pcall`, which belong to one run.
pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let redis = Library::open(lua, state, "redis")?;
    for (name, value) in CONSTANTS {
        redis.table.raw_set(name, value)?;
    }
    redis.table.raw_set("REDIS_VERSION", "7.0.0")?;
    redis.add("error_reply", |call| reply_table(call, "err", with_error_code))?;
    redis.add("status_reply", |call| reply_table(call, "ok", <[u8]>::to_vec))?;
    redis.add("sha1hex", |call| {
        if call.args.len() != 1 {
            return Err(raise("ERR wrong number of arguments"));
        }
        let text = call.lua.coerce_string(call.arg(1).clone())?;
        Ok(text.map_or_else(|| sha1_hex(b""), |text| sha1_hex(&text.as_bytes())))
    })?;
    redis.add("setresp", |call| {
        let protocol = match (call.args.len(), call.number(1).map_or(0, |version| version as i64)) {
            (1, 2) => Protocol::Resp2,
            (1, 3) => Protocol::Resp3,
            (1, _) => return Err(raise("ERR RESP version must be 2 or 3.")),
            _ => return Err(raise("ERR redis.setresp() requires one argument.")),
        };
        call.state.change(|settings| settings.protocol = protocol);
        Ok(())
    })?;
    // The message is dropped, because it can contain values, which are never logged.
    redis.add("log", |call| match call.number(1) {
        _ if call.args.len() < 2 => Err(raise("ERR redis.log() requires two arguments or more.")),
        Ok(level) if (0.0..4.0).contains(&level) => Ok(()),
        Ok(_) => Err(raise("ERR Invalid debug level.")),
        Err(_) => Err(raise("ERR First argument must be a number (log level).")),
    })?;
    // The cluster always replicates all effects, and there is no debugger.
    redis.add("replicate_commands", |_| Ok(true))?;
    redis.add("set_repl", |_| Ok(()))?;
    redis.add("breakpoint", |_| Ok(false))?;
    redis.add("debug", |_| Ok(()))
}

fn raise(text: &'static str) -> mlua::Error {
    mlua::Error::external(CommandError(text.into()))
}

/// Implements `redis.error_reply` and `redis.status_reply`.
fn reply_table(call: &Call<'_>, field: &str, convert: fn(&[u8]) -> Vec<u8>) -> Result<Value> {
    match call.arg(1) {
        Value::String(text) if call.args.len() == 1 => convert::single_field(call.lua, field, &convert(&text.as_bytes())),
        _ => convert::single_field(call.lua, "err", b"ERR wrong number or type of arguments"),
    }
}

/// Adds the code `ERR` to a message of one word. In a longer message, the first word is the code.
fn with_error_code(text: &[u8]) -> Vec<u8> {
    let mut text = text.strip_prefix(b"-").unwrap_or(text);
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    let code: &[u8] = if text.contains(&b' ') { b"" } else { b"ERR " };
    [code, text].concat()
}
