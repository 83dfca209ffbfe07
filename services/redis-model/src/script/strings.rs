//! The functions of the `string` library that take patterns: `find`, `match`, `gmatch` and `gsub`.

use std::ops::Range;
use std::rc::Rc;

use mlua::{Function, Lua, LuaString, MultiValue, Result, Value};

use super::guard::{Buffer, Guard};
use super::library::{Call, Library, State, error_at_caller, is_true, type_name};
use super::pattern::{self, Capture, Matcher};

/// Builds the iterator of `gmatch` from a function that finds the next match. Lua holds its state, so that the memory limit and
/// the collector see it.
const GMATCH: &str = "
    local next_match, check_arguments = ...
    return function(subject, pattern)
        subject, pattern = check_arguments(subject, pattern)
        local start = 0
        local function advance(next_start, ...)
            start = next_start
            return ...
        end
        return function() return advance(next_match(subject, pattern, start)) end
    end";

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let string = Library::open(lua, state, "string")?;
    string.add("find", |call| find(call, true))?;
    string.add("match", |call| find(call, false))?;
    string.add("gsub", gsub)?;
    let private = Library {
        lua,
        state,
        table: lua.create_table()?,
    };
    private.add("next", next_match)?;
    private.add("gmatch", |call| Ok((call.string(1)?, call.string(2)?)))?;
    let parts: (Function, Function) = (private.table.raw_get("next")?, private.table.raw_get("gmatch")?);
    let gmatch: Function = lua.load(GMATCH).set_name("=stdlib").call(parts)?;
    string.table.raw_set("gmatch", gmatch)
}

/// A matcher whose results are Lua values.
struct Search<'a> {
    lua: &'a Lua,
    subject: &'a [u8],
    matcher: Matcher<'a>,
}

impl<'a> Search<'a> {
    fn new(lua: &'a Lua, guard: &'a Guard, subject: &'a [u8], pattern: &'a [u8]) -> Search<'a> {
        let matcher = Matcher::new(subject, pattern, guard);
        Search { lua, subject, matcher }
    }

    /// Returns the first match that starts within `starts`.
    fn first(&mut self, starts: Range<usize>) -> Result<Option<Range<usize>>> {
        for start in starts {
            match self.matcher.match_at(start) {
                Ok(Some(end)) => return Ok(Some(start..end)),
                Ok(None) => {}
                Err(pattern::Error::Pattern(message)) => return Err(error_at_caller(self.lua, message)),
                Err(pattern::Error::Stopped(error)) => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns a capture of the last match. Without parentheses, the first capture is the whole match.
    fn capture(&self, index: usize, whole: &Range<usize>) -> Result<Value> {
        let range = match self.matcher.captures.get(index) {
            Some(Capture::Text { start, end }) => *start..*end,
            Some(Capture::Position(at)) => return Ok(Value::Integer(*at as i64 + 1)),
            Some(Capture::Unfinished { .. }) => return Err(error_at_caller(self.lua, "unfinished capture")),
            None if index == 0 => whole.clone(),
            None => return Err(error_at_caller(self.lua, "invalid capture index")),
        };
        self.lua.create_string(&self.subject[range]).map(Value::String)
    }

    /// Returns all captures, but at least `count_min`.
    fn captures(&self, count_min: usize, whole: &Range<usize>) -> Result<MultiValue> {
        let count = self.matcher.captures.len().max(count_min);
        (0..count).map(|index| self.capture(index, whole)).collect()
    }
}

/// Returns whether a pattern starts with `^`, and the rest of it.
fn split_anchor(pattern: &[u8]) -> (bool, &[u8]) {
    pattern.strip_prefix(b"^").map_or((false, pattern), |rest| (true, rest))
}

/// Implements `find`, which returns the position of the match before the captures, and `match`.
fn find(call: &Call<'_>, with_position: bool) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let len = subject.len() as i64;
    let start = match call.optional_integer(3)?.unwrap_or(1) {
        init @ ..0 => len.saturating_add(init),
        init => init - 1,
    };
    let start = start.clamp(0, len) as usize;
    let is_plain = || is_true(call.arg(4)) || !pattern.iter().any(|byte| b"^$*+?.([%-".contains(byte));
    let (found, mut results) = if with_position && is_plain() {
        call.state.guard.spend(subject.len() + pattern.len())?;
        let offset = memchr::memmem::find(&subject[start..], &pattern);
        (
            offset.map(|offset| start + offset..start + offset + pattern.len()),
            MultiValue::new(),
        )
    } else {
        let (is_anchored, pattern) = split_anchor(&pattern);
        let mut search = Search::new(call.lua, &call.state.guard, &subject, pattern);
        let last_start = if is_anchored { start } else { subject.len() };
        match search.first(start..last_start + 1)? {
            Some(found) => (Some(found.clone()), search.captures(usize::from(!with_position), &found)?),
            None => (None, MultiValue::new()),
        }
    };
    match found {
        Some(found) if with_position => {
            results.push_front(Value::Integer(found.end as i64));
            results.push_front(Value::Integer(found.start as i64 + 1));
        }
        Some(_) => {}
        None => results.push_front(Value::Nil),
    }
    Ok(results)
}

/// Returns where the search after this one starts, and the captures of the first match at or after an offset.
fn next_match(call: &Call<'_>) -> Result<(usize, MultiValue)> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let mut search = Search::new(call.lua, &call.state.guard, &subject, &pattern);
    Ok(match search.first(call.integer(3)? as usize..subject.len() + 1)? {
        Some(found) => (found.end.max(found.start + 1), search.captures(1, &found)?),
        None => (subject.len() + 1, MultiValue::new()),
    })
}

fn gsub(call: &Call<'_>) -> Result<(LuaString, i64)> {
    let (subject, pattern) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let replacement = match call.arg(3) {
        Value::String(_) | Value::Integer(_) | Value::Number(_) => Value::String(call.string(3)?),
        value @ (Value::Function(_) | Value::Table(_)) => value.clone(),
        _ => return Err(call.bad_argument(3, "string/function/table expected")),
    };
    let (is_anchored, pattern) = split_anchor(&pattern);
    let count_max = call.optional_integer(4)?.unwrap_or(i64::MAX);
    let starts_end = if is_anchored { 1 } else { subject.len() + 1 };
    let mut search = Search::new(call.lua, &call.state.guard, &subject, pattern);
    let mut out = call.state.guard.buffer();
    let (mut start, mut copied, mut count) = (0, 0, 0);
    while count < count_max
        && let Some(found) = search.first(start..starts_end)?
    {
        out.push(&subject[copied..found.start])?;
        replace(call, &search, &found, &replacement, &mut out)?;
        (start, copied, count) = (found.end.max(found.start + 1), found.end, count + 1);
    }
    out.push(&subject[copied..])?;
    Ok((call.lua.create_string(out.bytes())?, count))
}

/// Appends the replacement of one match.
fn replace(call: &Call<'_>, search: &Search<'_>, found: &Range<usize>, replacement: &Value, out: &mut Buffer<'_>) -> Result<()> {
    let whole = &search.subject[found.clone()];
    let push_value = |out: &mut Buffer<'_>, value: Value| {
        let name = type_name(&value);
        match call.lua.coerce_string(value)? {
            Some(text) => out.push(&*text.as_bytes()),
            None => Err(call.error(format_args!("invalid replacement value (a {name})"))),
        }
    };
    let value: Value = match replacement {
        Value::Function(function) => function.call(search.captures(1, found)?)?,
        Value::Table(table) => table.get(search.capture(0, found)?)?,
        _ => {
            let template = call.string(3)?.as_bytes();
            let mut rest = &template[..];
            while let Some(at) = memchr::memchr(b'%', rest) {
                out.push(&rest[..at])?;
                match rest.get(at + 1).copied().unwrap_or(0) {
                    b'0' => out.push(whole)?,
                    digit @ b'1'..=b'9' => push_value(out, search.capture(usize::from(digit - b'1'), found)?)?,
                    byte => out.push([byte])?,
                }
                rest = rest.get(at + 2..).unwrap_or_default();
            }
            return out.push(rest);
        }
    };
    if is_true(&value) {
        push_value(out, value)
    } else {
        out.push(whole)
    }
}
