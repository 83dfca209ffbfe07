//! Formats results as a table for people, or as one JSON object per line.

use std::io::{self, Write};

use base::WallTime;
pub use base::size::rounded as size;
use serde_json::{Map, Value};

use super::text::Form;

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
    /// IDs and timestamps are JSON strings.
    plain_json: bool,
    /// How keys and values are written.
    pub form: Form,
}

impl<W: Write> Output<W> {
    pub fn new(to: W, json: bool, form: Form) -> Output<W> {
        Output {
            to,
            json,
            plain_json: false,
            form,
        }
    }

    /// Switches to the format of `--plain-json`.
    pub fn use_plain_json(&mut self) {
        (self.json, self.plain_json) = (true, true);
        self.form = match self.form {
            Form::Plain | Form::Utf8 => Form::Utf8,
            Form::Tuple { .. } => Form::Tuple { is_utf8: true },
            Form::Hex => Form::Hex,
        };
    }

    pub fn is_json(&self) -> bool {
        self.json
    }

    pub fn is_plain_json(&self) -> bool {
        self.plain_json
    }

    /// Returns an output of the same format that writes to `to`.
    pub fn redirect<T>(&self, to: T) -> Output<T> {
        Output {
            to,
            json: self.json,
            plain_json: self.plain_json,
            form: self.form,
        }
    }

    /// Prints one row immediately, as tab-separated fields or as an object.
    pub fn row(&mut self, mut fields: Vec<Field>) -> io::Result<()> {
        if self.plain_json {
            fields.iter_mut().for_each(|(name, value)| quote_ids(name, value));
        }
        let line = if self.json {
            Value::Object(Map::from_iter(
                fields.into_iter().map(|(name, value)| (name.to_owned(), value)),
            ))
            .to_string()
        } else {
            fields.iter().map(|(_, value)| cell(value)).collect::<Vec<_>>().join("\t")
        };
        writeln!(self.to, "{line}")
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
        let width = |column: usize| lines.iter().map(|line| line[column].len()).max().unwrap_or(0);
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

/// Formats a value for text output: strings without quotes, lists separated by commas, and `-` for nothing.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => "-".into(),
        Value::String(text) => text.clone(),
        Value::Array(values) if values.is_empty() => "-".into(),
        Value::Array(values) => values.iter().map(cell).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}
