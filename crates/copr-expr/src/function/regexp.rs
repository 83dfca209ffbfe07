//! Regular expressions, in the syntax of Go's `regexp` package, which TiDB uses.

use std::borrow::Cow;
use std::fmt::Display;

use regex::{Captures, Match, Regex, RegexBuilder};
use regex_syntax::hir::{Hir, HirKind};

use crate::error::{code, excerpt};
use crate::expression::Row;
use crate::text::{self, split_digits};
use crate::{Context, Error, Result, Value, limits};

/// `REGEXP_LIKE(text, pattern, flags)`
pub fn like(ctx: &mut Context, row: &Row) -> Result<Value> {
    Ok(Pattern::for_row(ctx, row, 2)?.regex.is_match(&row.text(0)).into())
}

/// `REGEXP_SUBSTR(text, pattern, position, occurrence, flags)`
pub fn substr(ctx: &mut Context, row: &Row) -> Result<Value> {
    let text = row.text(0);
    let (_, searched) = split_at_position(&text, row.int_or(2, 1))?;
    Ok(Pattern::for_row(ctx, row, 4)?
        .find(ctx, searched, row.int_or(3, 1))?
        .map(|found| found.as_str())
        .into())
}

/// `REGEXP_INSTR(text, pattern, position, occurrence, return_end, flags)`
pub fn instr(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (text, position, return_end) = (row.text(0), row.int_or(2, 1), row.int_or(4, 0));
    let (_, searched) = split_at_position(&text, position)?;
    if !matches!(return_end, 0 | 1) {
        return Err(error("Incorrect arguments to regexp_instr: return_option must be 1 or 0"));
    }
    let found = Pattern::for_row(ctx, row, 5)?.find(ctx, searched, row.int_or(3, 1))?;
    let offset = found.map(|found| if return_end == 1 { found.end() } else { found.start() });
    Ok(offset
        .map_or(0, |offset| position + searched[..offset].chars().count() as i64)
        .into())
}

/// `REGEXP_REPLACE(text, pattern, replacement, position, occurrence, flags)`. Occurrence 0 replaces all matches.
pub fn replace(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (text, replacement, occurrence) = (row.text(0), row.text(2), row.int_or(4, 0));
    let (skipped, searched) = split_at_position(&text, row.int_or(3, 1))?;
    let pattern = Pattern::for_row(ctx, row, 5)?;
    let last = if occurrence == 0 { i64::MAX } else { occurrence.max(1) };
    let (mut out, mut copied) = (skipped.to_owned(), 0);
    for (nth, captures) in (1..=last).zip(pattern.regex.captures_iter(searched)) {
        ctx.poll(searched.len())?;
        if nth >= occurrence {
            ctx.spend(replacement.len())?;
            out.push_str(&searched[copied..captures.get_match().start()]);
            copied = captures.get_match().end();
            expand(&replacement, &captures, &mut out)?;
            if !ctx.allows_string("regexp_replace", out.len() + searched.len() - copied)? {
                return Ok(Value::Null);
            }
        }
    }
    Ok((out + &searched[copied..]).into())
}

/// Appends a replacement, in which `\0` to `\9` name groups. Stops once the size limit is exceeded.
fn expand(replacement: &str, captures: &Captures, out: &mut String) -> Result<()> {
    let mut chars = replacement.chars();
    while let Some(c) = chars.next().filter(|_| out.len() <= limits::VALUE_BYTES) {
        let literal = if c == '\\' { chars.next() } else { Some(c) };
        match literal.filter(|_| c == '\\').and_then(|escaped| escaped.to_digit(10)) {
            Some(group) if group as usize >= captures.len() => return Err(error("Substitution number is out of range")),
            Some(group) => out.push_str(captures.get(group as usize).map_or("", |found| found.as_str())),
            None => out.extend(literal),
        }
    }
    Ok(())
}

fn split_at_position(text: &str, position: i64) -> Result<(&str, &str)> {
    if position != 1 && !(1..=text.chars().count() as i64).contains(&position) {
        return Err(error("Index out of bounds in regular expression search"));
    }
    Ok(text.split_at(text::prefix_len(text.as_bytes(), position as usize - 1)))
}

fn error(reason: impl Display) -> Error {
    // The library's syntax errors have several lines, and the reason is on the last.
    let reason = excerpt(&reason.to_string().lines().last().unwrap_or_default());
    Error::new(code::REGEXP, format!("Got error '{reason}' from regexp"))
}

#[derive(Clone)]
struct Pattern {
    regex: Regex,
    /// A search takes at most this many steps per byte of text.
    states: usize,
}

impl Pattern {
    /// Returns the pattern of a row, and counts the worst case of one search against the limit.
    fn for_row<'a>(ctx: &mut Context, row: &Row<'a>, flags: usize) -> Result<Cow<'a, Pattern>> {
        let pattern = row.prepared(&[1, flags], || {
            ctx.poll(limits::REGEXP_COMPILED_BYTES)?;
            let flags = if row.is_null(flags) { b"" } else { row.bytes(flags) };
            Pattern::compile(&row.text(1), flags, row.call.result.collation.ignores_case())
        })?;
        ctx.spend(pattern.states.saturating_mul(row.bytes(0).len()))?;
        Ok(pattern)
    }

    fn compile(source: &str, flags: &[u8], ignores_case: bool) -> Result<Pattern> {
        if source.is_empty() {
            return Err(error("Empty pattern is invalid"));
        }
        if source.len() > limits::REGEXP_BYTES {
            return Err(Error::limit("a regular expression", limits::REGEXP_BYTES, "bytes"));
        }
        let source = translate(source);
        let mut builder = RegexBuilder::new(&source);
        builder
            .size_limit(limits::REGEXP_COMPILED_BYTES)
            .case_insensitive(ignores_case);
        for flag in flags {
            match flag {
                b'i' | b'c' => builder.case_insensitive(*flag == b'i'),
                b'm' => builder.multi_line(true),
                b's' => builder.dot_matches_new_line(true),
                _ => return Err(error("Invalid match type")),
            };
        }
        Ok(Pattern {
            regex: builder.build().map_err(error)?,
            states: states(&regex_syntax::parse(&source).map_err(error)?),
        })
    }

    fn find<'t>(&self, ctx: &mut Context, text: &'t str, occurrence: i64) -> Result<Option<Match<'t>>> {
        for (nth, found) in (1..).zip(self.regex.find_iter(text)) {
            if nth >= occurrence {
                return Ok(Some(found));
            }
            // Each further search can scan all the remaining text.
            ctx.poll(text.len())?;
        }
        Ok(None)
    }
}

/// Estimates the size of a pattern's automaton, in which counted repetitions are written out.
fn states(pattern: &Hir) -> usize {
    let inner = pattern.kind().subs().iter().map(states).fold(0, usize::saturating_add).max(1);
    match pattern.kind() {
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Repetition(repetition) => inner.saturating_mul(repetition.max.unwrap_or(repetition.min).max(1) as usize),
        _ => inner,
    }
}

/// Rewrites what the `regex` crate reads differently. In Go, classes have no set operators and a stray brace is a literal.
fn translate(mut rest: &str) -> String {
    let mut out = String::new();
    let mut in_class = false;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        // The number of bytes after `c` that are copied with it.
        let mut extra = 0;
        match c {
            '\\' => {
                rest = translate_escape(after, &mut out);
                continue;
            }
            '[' if !in_class => {
                in_class = true;
                extra = ["^]", "^", "]"]
                    .into_iter()
                    .find(|prefix| after.starts_with(prefix))
                    .map_or(0, str::len);
            }
            '[' => match after.strip_prefix(':').and_then(|name| name.find(":]")) {
                Some(length) => extra = length + 3,
                None => out.push('\\'),
            },
            ']' => in_class = false,
            '&' | '~' => out.push('\\'),
            '-' if in_class && out.ends_with('-') => out.push('\\'),
            '{' if !is_repetition_count(after) => out.push('\\'),
            _ => {}
        }
        out.push(c);
        out.push_str(&after[..extra]);
        rest = &after[extra..];
    }
    out
}

fn is_repetition_count(text: &str) -> bool {
    let (min, rest) = split_digits(text);
    !min.is_empty()
        && rest
            .strip_prefix(',')
            .map_or(rest, |max| split_digits(max).1)
            .starts_with('}')
}

/// Translates the escape after a backslash, and returns the remaining text. Go's shorthand classes match only ASCII.
fn translate_escape<'a>(text: &'a str, out: &mut String) -> &'a str {
    let (name, mut rest) = text.split_at(text.chars().next().map_or(0, char::len_utf8));
    let octal_digits = text.bytes().take(3).take_while(|digit| matches!(digit, b'0'..=b'7')).count();
    let argument;
    let translated: Cow<str> = match name {
        "d" => "[0-9]".into(),
        "D" => "[^0-9]".into(),
        "w" => "[[:word:]]".into(),
        "W" => "[[:^word:]]".into(),
        "s" => r"[\t\n\f\r ]".into(),
        "S" => r"[^\t\n\f\r ]".into(),
        "b" | "B" => format!(r"(?-u:\{name})").into(),
        "<" | ">" => name.into(),
        "Q" => {
            (argument, rest) = rest.split_once(r"\E").unwrap_or((rest, ""));
            regex::escape(argument).into()
        }
        "p" | "P" | "x" if rest.starts_with('{') => {
            (argument, rest) = rest.split_at(rest.find('}').unwrap_or(0));
            format!(r"\{name}{argument}").into()
        }
        _ if name == "0" || octal_digits > 1 => {
            (argument, rest) = text.split_at(octal_digits);
            format!(r"\x{{{:x}}}", u32::from_str_radix(argument, 8).expect("the digits are octal")).into()
        }
        _ => format!(r"\{name}").into(),
    };
    out.push_str(&translated);
    rest
}
