//! The file formats of `import` and `export`: CSV and JSON Lines.
//!
//! A row has the fields `key`, `value`, `ttl` or `expires_at`, `encoding` and `kind`. Keys and values are literal text unless
//! `encoding` says otherwise, so files from other programs need no escaping.

mod csv;
mod jsonl;
mod lines;

use std::io::Read;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use base::expiry::Expiry;
use base::{TimeSpan, WallTime};
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use clap::ValueEnum;
use net::limits::KEY_BYTES_MAX;

use super::Record;
use crate::kind::Kind;
use crate::text::{Form, excerpt, tuple};
use lines::Lines;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Csv,
    Jsonl,
}

impl Format {
    pub fn from_extension(path: &Path) -> Option<Format> {
        match path.extension()?.to_str()?.to_ascii_lowercase().as_str() {
            "csv" => Some(Format::Csv),
            "jsonl" | "ndjson" | "json" => Some(Format::Jsonl),
            _ => None,
        }
    }
}

/// How the key and the value of a record represent bytes. `Escaped` uses the escapes of `--escaped`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Encoding {
    Text,
    Escaped,
    Hex,
    Base64,
}

impl Encoding {
    fn decode(self, text: &str) -> anyhow::Result<Bytes> {
        // The outer error of `parse` quotes the whole text, which can be megabytes long.
        let parse = |form: Form| form.parse(text).map_err(|error| anyhow!("{}", error.root_cause()));
        match self {
            Encoding::Text => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Encoding::Escaped => parse(Form::Escaped),
            Encoding::Hex => parse(Form::Hex),
            Encoding::Base64 => Ok(BASE64_STANDARD.decode(text).context("expected base64")?.into()),
        }
    }
}

#[derive(Clone, Debug, Default, clap::Args)]
pub(super) struct ReadOptions {
    /// File format [default: from the extension or the content].
    #[arg(long)]
    pub format: Option<Format>,
    /// Character set of the file, such as windows-1252 or gbk [default: UTF-8 or UTF-16, detected].
    #[arg(long, value_name = "NAME", value_parser = lines::parse_charset)]
    charset: Option<&'static encoding_rs::Encoding>,
    /// Encoding of keys and values in records without an `encoding` field [default: text].
    #[arg(long)]
    pub encoding: Option<Encoding>,
    /// CSV field separator: one character, or `tab` [default: comma, semicolon, tab or |, detected].
    #[arg(long, value_name = "CHAR", value_parser = csv::parse_separator)]
    separator: Option<char>,
    /// The CSV file has no header. Its columns are key, value, and optionally ttl and encoding.
    #[arg(long)]
    no_header: bool,
    /// Remove spaces around CSV fields, except inside quotes.
    #[arg(long)]
    trim: bool,
    /// Leave out this CSV column, which is otherwise an error; '' for those without a name. Can be repeated.
    #[arg(long, value_name = "NAME")]
    ignore_column: Vec<String>,
    /// Keys without an encoding are in the notation of tuples.
    #[arg(skip)]
    pub has_tuples: bool,
}

/// A record of a file.
#[derive(Debug)]
pub(super) struct Row {
    /// The number of its first line.
    pub line: u64,
    pub kind: Option<Kind>,
    pub record: Record,
}

pub(super) struct Reader<R> {
    lines: Lines<R>,
    /// `None` for JSON Lines.
    csv: Option<csv::Layout>,
    encoding: Option<Encoding>,
    has_tuples: bool,
    /// The line of the latest record, if it looks like a spreadsheet's total row.
    total_row: Option<u64>,
    /// The parts of the input that are ignored or suspicious.
    pub warnings: Vec<String>,
}

impl<R: Read> Reader<R> {
    /// Detects the format and reads the header.
    pub fn new(input: R, options: ReadOptions) -> anyhow::Result<Reader<R>> {
        let (mut lines, mut warnings) = (Lines::new(input, options.charset)?, Vec::new());
        let csv = match (lines.peek_nonblank()?, options.format) {
            (None, _) => {
                warnings.push("the input is empty".to_owned());
                None
            }
            (_, Some(Format::Jsonl)) => None,
            (Some(line), None) if line.trim_start().starts_with('{') && !options.no_header => None,
            _ => Some(csv::Layout::detect(&mut lines, &options, &mut warnings)?),
        };
        Ok(Reader {
            lines,
            csv,
            encoding: options.encoding,
            has_tuples: options.has_tuples,
            total_row: None,
            warnings,
        })
    }

    pub fn next_row(&mut self) -> anyhow::Result<Option<Row>> {
        while let Some(line) = self.lines.next_nonblank()? {
            let number = self.lines.number();
            let fields = match &mut self.csv {
                Some(layout) => layout.parse(&line, &mut self.lines),
                None => jsonl::parse(&line).map(Some),
            };
            let record = fields.and_then(|fields| fields.map(|fields| fields.decode(self.encoding, self.has_tuples)).transpose());
            if let Some((kind, record)) = record.with_context(|| format!("line {number}"))? {
                self.total_row = (self.csv.is_some() && record.key.eq_ignore_ascii_case(b"total")).then_some(number);
                if self.csv.is_some() && self.lines.is_unterminated() && !line.ends_with('"') {
                    let warning = format!("line {number} has no line break at its end: check that the file is not cut off");
                    self.warnings.push(warning);
                }
                return Ok(Some(Row {
                    line: number,
                    kind,
                    record,
                }));
            }
        }
        if let Some(number) = self.total_row.take() {
            self.warnings
                .push(format!("line {number} looks like a total row, but is treated as data"));
        }
        Ok(None)
    }

    /// Returns the number of bytes read from the input.
    pub fn position(&self) -> usize {
        self.lines.position()
    }
}

/// A record as text. Absent fields are empty.
struct Fields {
    key: String,
    /// The key is a JSON array.
    is_array: bool,
    value: String,
    ttl: String,
    expires_at: String,
    encoding: String,
    kind: String,
}

impl Fields {
    fn decode(self, default: Option<Encoding>, has_tuples: bool) -> anyhow::Result<(Option<Kind>, Record)> {
        let encoding = match self.encoding.trim() {
            "" => default,
            name => Some(
                Encoding::from_str(name, true)
                    .map_err(|_| anyhow!("unknown encoding {}: expected text, escaped, hex or base64", excerpt(name)))?,
            ),
        };
        ensure!(
            !self.key.is_empty() || encoding.is_some(),
            "the key is empty; if that is intended, pass `--encoding text`"
        );
        let key = match encoding {
            _ if self.is_array => tuple::parse_json(&self.key),
            None if has_tuples => tuple::parse(&self.key),
            _ => encoding.unwrap_or(Encoding::Text).decode(&self.key),
        };
        let (key, encoding) = (key.context("invalid key")?, encoding.unwrap_or(Encoding::Text));
        ensure!(
            key.len() <= KEY_BYTES_MAX,
            "the key has {} bytes, but the limit is {KEY_BYTES_MAX}",
            key.len()
        );
        let record = Record {
            key,
            value: encoding.decode(&self.value).context("invalid value")?,
            ttl: parse_ttl(self.ttl.trim())?,
            expires_at: parse_expiry(self.expires_at.trim())?,
        };
        ensure!(
            record.ttl.is_none() || !record.expires_at.is_some(),
            "the row has both `ttl` and `expires_at`: keep one"
        );
        let kind = Some(self.kind.trim()).filter(|name| !name.is_empty());
        let kind = kind
            .map(|name| Kind::from_str(name, true).map_err(|_| anyhow!("unknown kind {}: expected txn or raw", excerpt(name))));
        Ok((kind.transpose()?, record))
    }
}

/// Parses a time with a zone, or Unix seconds as `get --meta` prints them.
fn parse_expiry(text: &str) -> anyhow::Result<Expiry> {
    let ms = match text.parse::<u32>() {
        Ok(seconds) => Some(u64::from(seconds) * 1000),
        Err(_) if text.is_empty() => return Ok(Expiry::NEVER),
        Err(_) => text
            .parse::<jiff::Timestamp>()
            .ok()
            .and_then(|time| u64::try_from(time.as_millisecond()).ok()),
    };
    let expected = "expected a time with a zone such as 2026-12-28T14:03:07Z, Unix seconds, or nothing";
    ms.map(Expiry::from_ms)
        .with_context(|| format!("invalid expires_at {}: {expected}", excerpt(text)))
}

/// Parses seconds or a duration with a unit. As on the wire, zero means that the key does not expire.
fn parse_ttl(text: &str) -> anyhow::Result<Option<Duration>> {
    // Spreadsheets write 60 as 60.0 or 60,00. Three zeros could be a group of thousands, so they are rejected.
    let whole = match text.split_once(['.', ',']) {
        Some((whole, "0" | "00")) => whole,
        _ => text,
    };
    let ttl = match whole.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) if text.is_empty() => Duration::ZERO,
        Err(_) => {
            let invalid = |_| {
                anyhow!(
                    "invalid ttl {}: expected whole seconds such as 3600, a duration such as 1h, or nothing",
                    excerpt(text)
                )
            };
            text.parse::<TimeSpan>().map_err(invalid)?.0
        }
    };
    Ok((!ttl.is_zero()).then_some(ttl))
}

pub(super) fn header(format: Format) -> &'static str {
    match format {
        Format::Csv => csv::HEADER,
        Format::Jsonl => "",
    }
}

/// Formats records. The TTL of a raw one counts from `now`. With `hex`, all keys and values are hexadecimal.
pub(super) fn print(records: &[Record], kind: Kind, now: WallTime, format: Format, hex: bool) -> String {
    let mut text = String::new();
    for record in records {
        let expires_at = record
            .expires_at
            .ms()
            .or(record.ttl.map(|ttl| now.0.saturating_add(ttl.as_millis() as u64)));
        let expires_at = expires_at.map(|ms| crate::output::precise_time(WallTime(ms)));
        match format {
            Format::Csv => csv::print(record, expires_at, kind, hex, &mut text),
            Format::Jsonl => jsonl::print(record, expires_at, kind, hex, &mut text),
        }
    }
    text
}

#[cfg(test)]
mod tests;
