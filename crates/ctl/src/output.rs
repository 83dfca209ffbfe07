//! Formats results as a table for people, or as one JSON object per line.

use std::borrow::Cow;
use std::io::{self, Write};

use base::WallTime;
pub use base::size::rounded as size;
use serde_json::{Map, Value};

use super::text::{Form, readable};

/// A named value of a row. The name is the column header and the JSON key.
pub type Field = (&'static str, Value);

/// The largest integer that JavaScript and `jq` represent exactly.
const SAFE_INTEGER_MAX: u64 = (1 << 53) - 1;
/// The fields that hold IDs or timestamps, in addition to those that end in `_id` or `_ts`.
#[rustfmt::skip]
const ID_FIELDS: &[&str] = &[
    "corrupt", "differ", "down", "down_stores", "equal", "gives_way", "holder", "id", "leader", "learners", "lost", "peer",
    "pending", "region", "silent", "store", "stores", "ts", "vote", "voters", "waiter",
];

pub struct Output<W> {
    to: W,
    json: bool,
    /// A person reads it, so rows do not have their exact bytes.
    pub is_terminal: bool,
    /// How keys and values are written.
    pub form: Form,
}

impl<W: Write> Output<W> {
    pub fn new(to: W, json: bool, form: Form) -> Output<W> {
        Output {
            to,
            json,
            is_terminal: false,
            form,
        }
    }

    pub fn use_json(&mut self) {
        self.json = true;
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    /// Returns an output of the same format that writes to `to`.
    pub fn redirect<T>(&self, to: T) -> Output<T> {
        Output {
            to,
            json: self.json,
            is_terminal: self.is_terminal,
            form: self.form,
        }
    }

    /// Prints one row immediately, as an object or as tab-separated fields. A pipe gets the exact bytes of those.
    pub fn row(&mut self, mut fields: Vec<Field>) -> io::Result<()> {
        if self.json {
            fields.iter_mut().for_each(|(name, value)| quote_ids(name, value));
            let object = Map::from_iter(fields.into_iter().map(|(name, value)| (name.to_owned(), value)));
            return writeln!(self.to, "{}", Value::Object(object));
        }
        let cells = fields.iter().map(|(_, value)| {
            if self.is_terminal {
                cell(value).into_bytes().into()
            } else {
                exact(value)
            }
        });
        self.to.write_all(&Vec::from_iter(cells).join(&b'\t'))?;
        writeln!(self.to)
    }

    /// Prints the only result of a command. A pipe gets a literal value without a line break after it.
    pub fn value(&mut self, value: &[u8]) -> io::Result<()> {
        if !self.json && !self.is_terminal && matches!(self.form, Form::Literal | Form::Tuple { is_escaped: false }) {
            return self.to.write_all(value);
        }
        self.row(vec![("value", self.form.value(value))])
    }

    /// Prints rows that have the same columns. Text output has a header and is aligned.
    pub fn table(&mut self, rows: Vec<Vec<Field>>) -> io::Result<()> {
        if self.json {
            return rows.into_iter().try_for_each(|row| self.row(row));
        }
        let Some(first) = rows.first() else { return Ok(()) };
        let head: Vec<String> = first.iter().map(|(name, _)| name.to_uppercase()).collect();
        let cells = rows.iter().map(|row| row.iter().map(|(_, value)| cell(value)).collect());
        let lines: Vec<Vec<String>> = std::iter::once(head).chain(cells).collect();
        let width = |column: usize| lines.iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..first.len()).map(width).collect();
        for line in &lines {
            let padded = line
                .iter()
                .zip(&widths)
                .map(|(cell, width)| format!("{cell:width$}"))
                .collect::<Vec<_>>();
            writeln!(self.to, "{}", padded.join("  ").trim_end())?;
        }
        Ok(())
    }

    /// Prints the fields of one item. Text output has one line per field.
    pub fn card(&mut self, fields: Vec<Field>) -> io::Result<()> {
        if self.json {
            return self.row(fields);
        }
        let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        fields
            .iter()
            .try_for_each(|(name, value)| writeln!(self.to, "{name:width$}  {}", cell(value)))
    }

    /// Prints the text that a [redirected](Output::redirect) output has collected.
    pub fn append(&mut self, text: &[u8]) -> io::Result<()> {
        self.to.write_all(text)
    }

    /// Writes all buffered output.
    pub fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

/// Formats a time in seconds, such as `2026-03-01T12:00:00Z`.
pub fn clock_time(time: WallTime) -> String {
    instant(WallTime(time.seconds() * 1000)).to_string()
}

/// Formats a time in milliseconds, such as `2026-03-01T12:00:00.250Z`.
pub fn precise_time(time: WallTime) -> String {
    format!("{:.3}", instant(time))
}

fn instant(time: WallTime) -> jiff::Timestamp {
    let ms = i64::try_from(time.0).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(ms).unwrap_or(jiff::Timestamp::MAX)
}

/// Turns IDs and timestamps into strings, and also any other integer that a double would round.
fn quote_ids(name: &str, value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| quote_ids(name, value)),
        Value::Object(fields) => fields.iter_mut().for_each(|(name, value)| quote_ids(name, value)),
        Value::Number(number) => {
            let is_id = ID_FIELDS.contains(&name) || name.ends_with("_id") || name.ends_with("_ts");
            let magnitude = number.as_u64().or(number.as_i64().map(i64::unsigned_abs));
            if is_id || magnitude > Some(SAFE_INTEGER_MAX) {
                *value = number.to_string().into();
            }
        }
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
}

/// Formats a value for people: strings without quotes, lists separated by commas, and `-` for nothing.
pub fn cell(value: &Value) -> String {
    readable(&exact(value))
}

fn exact(value: &Value) -> Cow<'_, [u8]> {
    match value {
        Value::Null => b"-".into(),
        Value::String(text) => text.as_bytes().into(),
        Value::Array(values) if values.is_empty() => b"-".into(),
        Value::Array(values) => Vec::from_iter(values.iter().map(exact)).join(&b',').into(),
        other => {
            let bytes = other["hex"].as_str().and_then(|digits| hex::decode(digits).ok());
            bytes.unwrap_or_else(|| other.to_string().into()).into()
        }
    }
}
