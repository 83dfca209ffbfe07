//! CSV (RFC 4180), with detection of the header and the separator.
//!
//! Rows are split here because the `csv` crate accepts all input: after a stray quote, it would merge the following rows
//! into one value without an error.

use std::borrow::Cow;
use std::io::Read;

use anyhow::{Context, bail, ensure};

use super::lines::{Lines, RECORD_BYTES_MAX};
use super::{Fields, ReadOptions, Record};
use crate::kind::Kind;
use crate::text::{Form, excerpt};

pub const HEADER: &str = "key,value,expires_at,encoding,kind\n";
const COLUMNS: [&str; 6] = ["key", "value", "ttl", "encoding", "expires_at", "kind"];
/// A file without a header has only the first columns.
const UNNAMED_COLUMNS: usize = 4;
const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
const LINE_ENDS: [char; 2] = ['\r', '\n'];
/// The header must be among this many lines that are not blank.
const HEADER_LINES_MAX: usize = 20;
/// The most columns that a spreadsheet can have.
const CELLS_MAX: usize = 16_384;
/// The characters that start a formula in a spreadsheet, with their full-width forms.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

pub(super) struct Layout {
    separator: char,
    trim: bool,
    /// The position of each of [`COLUMNS`].
    positions: [Option<usize>; COLUMNS.len()],
    /// The columns without a name, which must be blank.
    unnamed: Vec<usize>,
    width: usize,
    /// The header line without its terminator, or empty.
    header: String,
    /// The header has spaces around its names, so spaces in rows may or may not be data.
    is_padded: bool,
    /// The fewest cells in a row so far.
    cells_min: Option<usize>,
}

impl Layout {
    /// Consumes the lines up to and including the header.
    pub fn detect(lines: &mut Lines<impl Read>, options: &ReadOptions, warnings: &mut Vec<String>) -> anyhow::Result<Layout> {
        let first = lines.peek_nonblank()?.unwrap_or_default();
        let first_number = lines.number() + 1;
        if options.no_header {
            return Layout::without_header(&first, options).with_context(|| format!("line {first_number}"));
        }
        let separators = options.separator.map_or(SEPARATORS.to_vec(), |separator| vec![separator]);
        let mut above = Vec::<(u64, String)>::new();
        for _ in 0..HEADER_LINES_MAX {
            let Some(line) = lines.next_nonblank()? else { break };
            for &separator in &separators {
                let layout = Layout::from_header(&line, separator, options);
                let Some(layout) = layout.with_context(|| format!("line {}", lines.number()))? else {
                    continue;
                };
                for (number, title) in above {
                    let (cells, title) = (
                        split(&title, separator, true, || Ok(None)).unwrap_or_default(),
                        excerpt(title.trim()),
                    );
                    ensure!(
                        cells.iter().filter(|cell| !cell.is_empty()).count() < 2,
                        "line {number} is above the header, but has several fields: {title}; move it below the header, or remove it"
                    );
                    warnings.push(format!("skipped line {number} above the header: {title}"));
                }
                return Ok(layout);
            }
            above.push((lines.number(), line));
        }
        bail!(
            "line {first_number}: expected a header with the columns `key` and `value`, found {}: add one, or pass \
             --no-header or --separator",
            excerpt(first.trim())
        )
    }

    /// Returns `None` if `line` is not a header with this separator.
    fn from_header(line: &str, separator: char, options: &ReadOptions) -> anyhow::Result<Option<Layout>> {
        let (trim, mut unnamed) = (options.trim, Vec::new());
        let cells = |trim| split(line, separator, trim, || Ok(None)).unwrap_or_default();
        let names: Vec<String> = cells(true).iter().map(|name| name.trim().to_lowercase()).collect();
        let is_ignored = |column: &str| {
            options
                .ignore_column
                .iter()
                .any(|ignored| ignored.trim().eq_ignore_ascii_case(column))
        };
        let positions = COLUMNS.map(|column| names.iter().position(|name| name == column).filter(|_| !is_ignored(column)));
        let [Some(_), Some(_), ..] = positions else { return Ok(None) };
        let width = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        for (position, name) in names[..width].iter().enumerate() {
            if positions.contains(&Some(position))
                || options
                    .ignore_column
                    .iter()
                    .any(|ignored| ignored.trim().to_lowercase() == *name)
            {
                continue;
            }
            ensure!(!COLUMNS.contains(&name.as_str()), "the column `{name}` appears twice");
            ensure!(
                name.is_empty(),
                "the column {} is none of {}: rename it, or pass --ignore-column with its name",
                excerpt(name),
                COLUMNS.join(", ")
            );
            unnamed.push(position);
        }
        Ok(Some(Layout {
            separator,
            trim,
            positions,
            unnamed,
            width,
            header: line.trim_end_matches(LINE_ENDS).to_owned(),
            is_padded: cells(trim) != cells(true),
            cells_min: None,
        }))
    }

    fn without_header(first: &str, options: &ReadOptions) -> anyhow::Result<Layout> {
        let unquoted: String = first.split('"').step_by(2).collect();
        let found: Vec<char> = SEPARATORS
            .into_iter()
            .filter(|separator| unquoted.contains(*separator))
            .collect();
        let separator = match (options.separator, &found[..]) {
            (Some(separator), _) | (None, &[separator]) => separator,
            (None, []) => bail!("found no separator: pass --separator"),
            (None, _) => bail!("the separator could be any of {found:?}: pass --separator"),
        };
        // The first row sets the width. Otherwise a later value such as 1,5 would be read as a value and a TTL.
        let cells = split(first, separator, options.trim, || Ok(None));
        Ok(Layout {
            separator,
            trim: options.trim,
            positions: std::array::from_fn(|at| (at < UNNAMED_COLUMNS).then_some(at)),
            unnamed: Vec::new(),
            width: cells.map_or(UNNAMED_COLUMNS, |cells| cells.len().min(UNNAMED_COLUMNS)),
            header: String::new(),
            is_padded: false,
            cells_min: None,
        })
    }

    /// Parses the row that starts with `line` and may continue in `lines`. Returns `None` if all its cells are blank.
    pub fn parse(&mut self, line: &str, lines: &mut Lines<impl Read>) -> anyhow::Result<Option<Fields>> {
        let Layout { separator, width, .. } = *self;
        ensure!(
            line.trim_start_matches('\u{feff}').trim_end_matches(LINE_ENDS) != self.header,
            "the header is repeated: remove the line, or quote it differently if it is data"
        );
        let mut cells = split(line, separator, self.trim, || lines.next_line())?;
        let Some(last) = cells.iter().rposition(|cell| !cell.trim().is_empty()) else {
            return Ok(None);
        };
        ensure!(
            last < width,
            "expected {width} fields, found {}: put quotes around a field that contains {separator:?}",
            last + 1
        );
        if let Some(at) = self
            .unnamed
            .iter()
            .find(|at| cells.get(**at).is_some_and(|cell| !cell.trim().is_empty()))
        {
            bail!(
                "field {} is in a column without a name: name it, or pass --ignore-column ''",
                at + 1
            );
        }
        let (count, expected) = (cells.len(), self.cells_min.unwrap_or(width).min(width));
        self.cells_min = Some(self.cells_min.map_or(count, |fewest| fewest.min(count)));
        let [key, value, ttl, encoding, expires_at, kind] =
            self.positions.map(|position| cells.get_mut(position?).map(std::mem::take));
        let (Some(key), Some(value)) = (key, value) else {
            bail!(
                "expected a key and a value separated by {separator:?}, found {}",
                excerpt(line.trim())
            );
        };
        // A row that is cut off just before its encoding has all its cells, but would be stored without being decoded.
        let lacks_encoding = self.positions[3] == Some(count - 1) && encoding.as_deref() == Some("");
        let lacks_kind = self.positions[5] == Some(count - 1) && kind.as_deref() == Some("");
        ensure!(
            !lines.is_unterminated() || (count >= expected && !lacks_kind && !(lacks_encoding && looks_encoded([&key, &value]))),
            "the file ends in the middle of this row, so it may be cut off: if it is complete, add a line break at its end"
        );
        ensure!(
            !self.is_padded || (key.trim() == key && value.trim() == value),
            "the header and this row have spaces around their fields: pass --trim to remove them, or remove the header's \
             spaces to keep the others"
        );
        Ok(Some(Fields {
            key,
            is_array: false,
            value,
            expires_at: expires_at.unwrap_or_default(),
            kind: kind.unwrap_or_default(),
            ttl: ttl.unwrap_or_default(),
            encoding: encoding.unwrap_or_default(),
        }))
    }
}

pub fn parse_separator(text: &str) -> Result<char, &'static str> {
    match text.parse() {
        _ if text == "tab" || text == r"\t" => Ok('\t'),
        Ok('"' | '\r' | '\n') | Err(_) => Err("expected `tab` or one character other than a quote"),
        Ok(separator) => Ok(separator),
    }
}

/// Returns true if [`print`] could have written these cells with an encoding.
fn looks_encoded(cells: [&str; 2]) -> bool {
    cells.iter().any(|cell| cell.contains('\\')) || cells.iter().all(|cell| Form::Hex.parse(cell).is_ok())
}

/// Splits a row into cells. Calls `next_line` when a quoted cell contains a line break.
fn split(
    line: &str,
    separator: char,
    trim: bool,
    mut next_line: impl FnMut() -> anyhow::Result<Option<String>>,
) -> anyhow::Result<Vec<String>> {
    let is_padding = |c: char| trim && c != separator && c.is_whitespace();
    let (mut cells, mut rest, mut bytes) = (Vec::new(), line, line.len());
    let mut continuation;
    loop {
        ensure!(cells.len() < CELLS_MAX, "the row has more than {CELLS_MAX} fields");
        let (mut cell, number) = (String::new(), cells.len() + 1);
        rest = rest.trim_start_matches(is_padding);
        if !rest.starts_with('"') {
            let end = rest.find(separator).unwrap_or(rest.len());
            cell.push_str(rest[..end].trim_end_matches(LINE_ENDS).trim_end_matches(is_padding));
            rest = &rest[end..];
        }
        // A quoted cell is a series of quoted parts, with a literal quote between each two.
        while let Some(quoted) = rest.strip_prefix('"') {
            rest = quoted;
            let end = loop {
                if let Some(end) = rest.find('"') {
                    break end;
                }
                cell.push_str(rest);
                continuation = next_line()?.with_context(|| format!("the quote that opens field {number} is never closed"))?;
                bytes += continuation.len();
                ensure!(
                    bytes as u64 <= RECORD_BYTES_MAX.0,
                    "the quote that opens field {number} is not closed within {RECORD_BYTES_MAX}"
                );
                rest = &continuation;
            };
            cell.push_str(&rest[..end]);
            rest = &rest[end + 1..];
            cell.extend(rest.starts_with('"').then_some('"'));
        }
        cells.push(cell);
        match rest.trim_start_matches(is_padding).strip_prefix(separator) {
            Some(tail) => rest = tail,
            None if rest.trim().is_empty() => return Ok(cells),
            None => bail!("field {number} continues after its closing quote: write a quote inside a quoted field as \"\""),
        }
    }
}

pub(super) fn print(record: &Record, expires_at: Option<String>, kind: Kind, hex: bool, out: &mut String) {
    let pair = [&record.key[..], &record.value[..]];
    let (cells, encoding): ([Cow<str>; 2], _) = match pair.map(literal) {
        _ if hex => (pair.map(|bytes| Form::Hex.print(bytes).into()), "hex"),
        // An explicit encoding distinguishes a blank key from an empty row.
        [Some(key), Some(value)] => ([key.into(), value.into()], if key.trim().is_empty() { "text" } else { "" }),
        _ => (pair.map(|bytes| escape(bytes).into()), "escaped"),
    };
    for cell in cells {
        if cell.contains(['"', ',', ';', '|', '\t', '\n']) || cell.trim() != cell {
            out.extend(["\"", &cell.replace('"', "\"\""), "\","])
        } else {
            out.extend([&cell, ","])
        }
    }
    out.extend(expires_at);
    out.extend([",", encoding, ",", kind.name(), "\n"]);
}

/// Returns the bytes as text if they need no escapes.
fn literal(bytes: &[u8]) -> Option<&str> {
    let text = str::from_utf8(bytes).ok()?;
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_negative_number = text
        .strip_prefix('-')
        .is_some_and(|number| number.splitn(2, '.').all(is_digits));
    (is_negative_number || !text.starts_with('\t') && mark_unsafe(text).all(|(_, is_unsafe)| !is_unsafe)).then_some(text)
}

/// Marks control characters, and characters that could start a formula.
///
/// A spreadsheet that expects semicolons or tabs does not recognize our quotes. A cell can therefore also start after one
/// of those separators, or after a line break.
fn mark_unsafe(text: &str) -> impl Iterator<Item = (char, bool)> {
    let mut at_cell_start = true;
    text.chars().map(move |c| {
        let ends_cell = matches!(c, ';' | '\t' | '\n');
        let is_unsafe = (c.is_control() && !ends_cell) || (at_cell_start && FORMULA_STARTS.contains(&c));
        at_cell_start = ends_cell || (at_cell_start && (c.is_whitespace() || c == '"'));
        (c, is_unsafe)
    })
}

fn escape(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    let push_escapes = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            text.push_str(r"\x");
            text.extend(
                [byte >> 4, byte & 15]
                    .into_iter()
                    .filter_map(|digit| char::from_digit(digit.into(), 16)),
            );
        }
    };
    for chunk in bytes.utf8_chunks() {
        for (c, is_unsafe) in mark_unsafe(chunk.valid()) {
            match c {
                '\\' | '\n' | '\r' | '\t' => text.extend(c.escape_default()),
                _ if is_unsafe => push_escapes(&mut text, c.encode_utf8(&mut [0; 4]).as_bytes()),
                _ => text.push(c),
            }
        }
        push_escapes(&mut text, chunk.invalid());
    }
    text
}
