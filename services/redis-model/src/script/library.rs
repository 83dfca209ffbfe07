//! What the library functions share: their registration, the conversion of their arguments, and errors in Lua's wording.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::guard::Guard;
use super::{cjson, random};
use crate::Protocol;

/// The name under which scripts are compiled. It appears in their error messages.
pub const CHUNK_NAME: &str = "@user_script";

/// The state of the current run.
#[derive(Default)]
pub struct State {
    pub guard: Guard,
    /// What scripts can change through library functions.
    pub settings: Cell<Settings>,
}

/// Every run starts with the default settings.
#[derive(Clone, Copy, Default)]
pub struct Settings {
    /// Set by `redis.setresp`.
    pub protocol: Protocol,
    pub json: cjson::Settings,
    pub random: random::Generator,
}

impl State {
    pub fn change(&self, change: impl FnOnce(&mut Settings)) {
        let mut settings = self.settings.get();
        change(&mut settings);
        self.settings.set(settings);
    }
}

/// A table to which functions are added.
pub struct Library<'a> {
    pub lua: &'a Lua,
    pub state: &'a Rc<State>,
    pub table: Table,
}

impl<'a> Library<'a> {
    /// Opens the global table `name`, and creates it if it does not exist.
    pub fn open(lua: &'a Lua, state: &'a Rc<State>, name: &str) -> Result<Library<'a>> {
        let table = match lua.globals().raw_get(name)? {
            Value::Table(table) => table,
            _ => lua.create_table()?,
        };
        lua.globals().raw_set(name, &table)?;
        Ok(Library { lua, state, table })
    }

    pub fn add<R: IntoLuaMulti>(&self, name: &'static str, function: impl Fn(&Call<'_>) -> Result<R> + 'static) -> Result<()> {
        let state = Rc::clone(self.state);
        let function = self.lua.create_function(move |lua, args: MultiValue| {
            function(&Call {
                lua,
                state: &state,
                name,
                args,
            })
        })?;
        self.table.raw_set(name, function)
    }
}

/// A call of a library function. Arguments are numbered from 1.
pub struct Call<'a> {
    pub lua: &'a Lua,
    pub state: &'a State,
    name: &'static str,
    pub args: MultiValue,
}

impl Call<'_> {
    /// Returns an argument, or nil if it is missing.
    pub fn arg(&self, at: usize) -> &Value {
        self.args.get(at - 1).unwrap_or(&Value::Nil)
    }

    /// Returns a string argument. A number is converted.
    pub fn string(&self, at: usize) -> Result<LuaString> {
        let string = self.lua.coerce_string(self.arg(at).clone())?;
        string.ok_or_else(|| self.wrong_type(at, "string"))
    }

    /// Returns a numeric argument. A string is converted.
    pub fn number(&self, at: usize) -> Result<f64> {
        let number = match as_number(self.arg(at)) {
            Some(number) => Some(number),
            None => self.lua.coerce_number(self.arg(at).clone())?,
        };
        number.ok_or_else(|| self.wrong_type(at, "number"))
    }

    /// Returns a numeric argument without its fraction.
    pub fn integer(&self, at: usize) -> Result<i64> {
        self.number(at).map(|number| number as i64)
    }

    pub fn optional_integer(&self, at: usize) -> Result<Option<i64>> {
        (!self.arg(at).is_nil()).then(|| self.integer(at)).transpose()
    }

    /// Returns an error with the position of the caller, like `luaL_error`.
    pub fn error(&self, message: impl std::fmt::Display) -> mlua::Error {
        error_at_caller(self.lua, message)
    }

    pub fn bad_argument(&self, at: usize, problem: &str) -> mlua::Error {
        self.error(format_args!("bad argument #{at} to '{}' ({problem})", self.name))
    }

    pub fn wrong_type(&self, at: usize, expected: &str) -> mlua::Error {
        let found = self.args.get(at - 1).map_or("no value", type_name);
        self.bad_argument(at, &format!("{expected} expected, got {found}"))
    }
}

pub fn error_at_caller(lua: &Lua, message: impl std::fmt::Display) -> mlua::Error {
    let position = script_line(lua, 1).map_or_else(String::new, |line| format!("user_script:{line}: "));
    mlua::Error::runtime(format!("{position}{message}"))
}

/// Returns the current line of the function at `level` of the stack, if it belongs to the script.
pub fn script_line(lua: &Lua, level: usize) -> Option<usize> {
    lua.inspect_stack(level, |frame| {
        let is_script = frame.source().source.as_deref() == Some(CHUNK_NAME);
        frame.current_line().filter(|_| is_script)
    })?
}

/// Returns the value of a number. Lua 5.1 has only floats, but `mlua` presents those without a fraction as integers.
pub fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(integer) => Some(*integer as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns what Lua's `type` returns.
pub fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        _ => value.type_name(),
    }
}

/// Returns true unless the value is nil or false.
pub fn is_true(value: &Value) -> bool {
    !matches!(value, Value::Nil | Value::Boolean(false))
}

/// If all keys of `table` are positive integers, returns their number and the largest.
pub fn integer_keys(table: &Table, guard: &Guard) -> Result<Option<(usize, usize)>> {
    let (mut count, mut largest) = (0, 0);
    for pair in table.pairs::<Value, Value>() {
        guard.spend(16)?;
        match pair?.0 {
            Value::Integer(key @ 1..) => (count, largest) = (count + 1, largest.max(key as usize)),
            _ => return Ok(None),
        }
    }
    Ok(Some((count, largest)))
}
