//! The interpreter of a thread, and the functions that it has compiled.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Function, HookTriggers, Lua, LuaOptions, MultiValue, Result, StdLib, Table, Value, VmState};

use super::api::{self, CommandError, Host};
use super::library::{CHUNK_NAME, Settings, State, script_line, type_name};
use super::{Limits, SOURCE_BYTES_MAX, Script, bit, cjson, cmsgpack, convert, discard, random, strings, structs};
use crate::Reply;
use crate::context::{Failure, Outcome};

/// The instructions between two checks of the time. It is small, because one instruction can process a large string.
const HOOK_INSTRUCTIONS: u32 = 100;
/// An interpreter that holds more memory than this after a run is replaced. This limits the cache of compiled functions.
const IDLE_BYTES_MAX: usize = 16 << 20;
/// The message of Lua's error when an allocation fails.
const OUT_OF_MEMORY: &[u8] = b"not enough memory";
/// How many frames of library functions are searched for the script's line.
const FRAMES_MAX: usize = 16;

thread_local! {
    static VM: Cell<Option<Vm>> = const { Cell::new(None) };
}

struct Vm {
    lua: Lua,
    state: Rc<State>,
    /// The read-only view of `globals` that scripts run in.
    environment: Table,
    globals: Table,
    redis: Table,
    /// The compiled scripts by their SHA-1.
    functions: Table,
    xpcall: Function,
    /// An error handler that stores the script's current line in `error_line`.
    record_line: Function,
    error_line: Rc<Cell<Option<usize>>>,
}

/// Fails if the script does not compile.
pub fn check_syntax(script: &Script<'_>, limits: &Limits) -> Outcome<()> {
    with_vm(limits, |vm| Ok(vm.function(script)?.map(drop)))
}

/// Runs a script and returns its reply.
pub fn run(script: &Script<'_>, keys: &[Bytes], argv: &[Bytes], limits: &Limits, host: &mut Host<'_, '_>) -> Outcome {
    with_vm(limits, |vm| match vm.function(script)? {
        Ok(function) => vm.call(function, script.sha, keys, argv, host),
        Err(failure) => Ok(Err(failure)),
    })
}

/// Runs `work` within `limits`. An error of `work` is a failure of the interpreter, and not an error that a script raised.
fn with_vm<T>(limits: &Limits, work: impl FnOnce(&Vm) -> Result<Outcome<T>>) -> Outcome<T> {
    let vm = VM.take().map_or_else(Vm::new, Ok).map_err(discard)?;
    vm.state.guard.start(limits);
    vm.state.settings.set(Settings::default());
    let limit = vm.lua.used_memory().saturating_add(limits.memory_max);
    let result = vm.lua.set_memory_limit(limit).and_then(|_previous| work(&vm));
    if result.as_ref().is_err_and(is_memory_error) {
        vm.state.guard.out_of_memory();
    }
    let outcome = match (vm.state.guard.finish(), result) {
        (Some(failure), _) => Err(failure),
        (None, Ok(outcome)) => outcome,
        (None, Err(error)) => Err(discard(message(&error))),
    };
    // The collector waits until the heap has doubled, so a large idle heap would let garbage alone reach the limit.
    let is_small = vm.lua.used_memory() <= IDLE_BYTES_MAX.min(limits.memory_max / 4);
    if is_small && !matches!(outcome, Err(Failure::Discard(_))) {
        VM.set(Some(vm));
    }
    outcome
}

impl Vm {
    fn new() -> Result<Vm> {
        let lua = Lua::new_with(StdLib::TABLE | StdLib::STRING | StdLib::MATH, LuaOptions::default())?;
        let state = Rc::new(State::default());
        for install in [
            api::install,
            bit::install,
            cjson::install,
            cmsgpack::install,
            random::install,
            strings::install,
            structs::install,
        ] {
            install(&lua, &state)?;
        }
        let (environment, globals) = build_sandbox(&lua, &state)?;
        let hook_state = Rc::clone(&state);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS), move |_, _| {
            hook_state.guard.check().map(|()| VmState::Continue)
        })?;
        let error_line = Rc::new(Cell::new(None));
        let line = Rc::clone(&error_line);
        let record_line = lua.create_function(move |lua, error: Value| {
            line.set((1..FRAMES_MAX).find_map(|level| script_line(lua, level)));
            Ok(error)
        })?;
        Ok(Vm {
            state,
            environment,
            globals,
            redis: lua.globals().raw_get("redis")?,
            functions: lua.create_table()?,
            xpcall: lua.globals().raw_get("xpcall")?,
            record_line,
            error_line,
            lua,
        })
    }

    /// Returns the compiled script, or its syntax error.
    fn function(&self, script: &Script<'_>) -> Result<Outcome<Function>> {
        if let Some(function) = self.functions.raw_get::<Option<Function>>(script.sha)? {
            return Ok(Ok(function));
        }
        match compile(&self.lua, script.code, &self.environment)? {
            Ok(function) => {
                self.functions.raw_set(script.sha, &function)?;
                Ok(Ok(function))
            }
            Err(message) => Ok(Err(format!("ERR Error compiling script (new function): {message}").into())),
        }
    }

    fn call(&self, function: Function, sha: &str, keys: &[Bytes], argv: &[Bytes], host: &mut Host<'_, '_>) -> Result<Outcome> {
        for (name, strings) in [("KEYS", keys), ("ARGV", argv)] {
            let table = self.lua.create_table_with_capacity(strings.len(), 0)?;
            for string in strings {
                table.raw_push(self.lua.create_string(string)?)?;
            }
            self.globals.raw_set(name, table)?;
        }
        self.error_line.set(None);
        let host = RefCell::new(host);
        let (is_ok, value) = self.lua.scope(|scope| {
            let (host, state) = (&host, &*self.state);
            for (name, raises) in [("call", true), ("pcall", false)] {
                let call = move |lua: &Lua, args: MultiValue| host.borrow_mut().call(lua, state, args, raises);
                self.redis.raw_set(name, scope.create_function(call)?)?;
            }
            self.xpcall.call::<(bool, Value)>((function, &self.record_line))
        })?;
        if is_ok {
            return convert::to_reply(&self.state, &value).map(Ok);
        }
        let mut text = self.error_text(caught(&self.lua, &self.state, value)?)?;
        if let Some(line) = self.error_line.get() {
            text.extend_from_slice(format!(" script: {sha}, on {CHUNK_NAME}:{line}.").as_bytes());
        }
        Ok(Ok(Reply::error(text)))
    }

    /// Returns the error reply for a value that a script raised.
    fn error_text(&self, error: Value) -> Result<Vec<u8>> {
        let (prefix, value) = match error {
            Value::Table(table) => match table.raw_get("err")? {
                text @ Value::String(_) => ("", text),
                _ => return Ok(b"ERR unknown error".to_vec()),
            },
            Value::Boolean(value) => return Ok(format!("ERR {value}").into()),
            other => ("ERR ", other),
        };
        let name = type_name(&value);
        Ok(match self.lua.coerce_string(value)? {
            Some(text) => [prefix.as_bytes(), &text.as_bytes()].concat(),
            None => format!("{prefix}{name}").into(),
        })
    }
}

/// Runs `sandbox.lua`, and returns the environment of scripts and the table behind it.
fn build_sandbox(lua: &Lua, state: &Rc<State>) -> Result<(Table, Table)> {
    let [for_check, for_caught, for_load] = [(); 3].map(|()| Rc::clone(state));
    let check = lua.create_function(move |_, ()| for_check.guard.check())?;
    let caught = lua.create_function(move |lua, error: Value| caught(lua, &for_caught, error))?;
    let load = lua.create_function(move |lua, (code, environment): (mlua::LuaString, Table)| {
        for_load.guard.check()?;
        Ok(match compile(lua, &code.as_bytes(), &environment)? {
            Ok(function) => (Some(function), None),
            Err(message) => (None, Some(message)),
        })
    })?;
    lua.load(include_str!("sandbox.lua"))
        .set_name("=stdlib")
        .call((check, caught, load))
}

/// Compiles source text, and never bytecode. The inner error is a syntax error.
fn compile(lua: &Lua, code: &[u8], environment: &Table) -> Result<std::result::Result<Function, String>> {
    if code.len() > SOURCE_BYTES_MAX {
        return Ok(Err(format!("the code is longer than {SOURCE_BYTES_MAX} bytes")));
    }
    let chunk = lua.load(code).set_name(CHUNK_NAME).set_mode(ChunkMode::Text);
    // The parser of Lua 5.1 does not protect the name of the chunk from the collector (CVE-2025-49844).
    lua.gc_stop();
    let compiled = chunk.set_environment(environment.clone()).into_function();
    lua.gc_restart();
    match compiled {
        Ok(function) => Ok(Ok(function)),
        Err(mlua::Error::SyntaxError { message, .. }) => Ok(Err(message)),
        Err(error) => Err(error),
    }
}

/// Converts a raised value to what a script may see. Fails if the script must not catch it.
fn caught(lua: &Lua, state: &State, error: Value) -> Result<Value> {
    let is_out_of_memory = match &error {
        Value::String(text) => *text.as_bytes() == *OUT_OF_MEMORY,
        Value::Error(error) => is_memory_error(error),
        _ => false,
    };
    if is_out_of_memory {
        return Err(state.guard.out_of_memory());
    }
    state.guard.check()?;
    match error {
        Value::Error(error) => match error.downcast_ref::<CommandError>() {
            Some(CommandError(text)) => convert::single_field(lua, "err", text),
            None => lua.create_string(message(&error)).map(Value::String),
        },
        other => Ok(other),
    }
}

fn root_cause(error: &mlua::Error) -> &mlua::Error {
    error.parent().map_or(error, root_cause)
}

fn is_memory_error(error: &mlua::Error) -> bool {
    matches!(root_cause(error), mlua::Error::MemoryError(_))
}

/// Returns the text of an error without the traceback that `mlua` adds.
fn message(error: &mlua::Error) -> String {
    match root_cause(error) {
        mlua::Error::RuntimeError(text) => text.split("\nstack traceback:").next().unwrap_or_default().to_owned(),
        other => other.to_string(),
    }
}
