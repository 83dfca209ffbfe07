//! Regular expressions, in the syntax of Go's `regexp` package, which TiDB uses.

use std::borrow::Cow;

use regex_automata::Match;
use regex_automata::util::syntax;

use super::pattern::{Pattern, Search, error};
use crate::expression::Row;
use crate::text::{self, split_digits};
use crate::{Context, Error, Result, Value, limits};

/// `REGEXP_LIKE(text, pattern, flags)`
pub fn like(ctx: &mut Context, row: &Row) -> Result<Value> {
    let pattern = pattern(ctx, row, 2, false)?;
    Ok(Search::new(ctx, pattern, &row.text(0))?.matches(ctx)?.into())
}

/// `REGEXP_SUBSTR(text, pattern, position, occurrence, flags)`
pub fn substr(ctx: &mut Context, row: &Row) -> Result<Value> {
    let text = row.text(0);
    let (_, searched) = split_at_position(&text, row.int_or(2, 1))?;
    Ok(find(ctx, row, searched, 4)?.map(|found| &searched[found.range()]).into())
}

/// `REGEXP_INSTR(text, pattern, position, occurrence, return_end, flags)`
pub fn instr(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (text, position, return_end) = (row.text(0), row.int_or(2, 1), row.int_or(4, 0));
    let (_, searched) = split_at_position(&text, position)?;
    if !matches!(return_end, 0 | 1) {
        return Err(error("Incorrect arguments to regexp_instr: return_option must be 1 or 0"));
    }
    let offset = find(ctx, row, searched, 5)?.map(|found| if return_end == 1 { found.end() } else { found.start() });
    Ok(offset
        .map_or(0, |offset| position + searched[..offset].chars().count() as i64)
        .into())
}

/// `REGEXP_REPLACE(text, pattern, replacement, position, occurrence, flags)`. Occurrence 0 replaces all matches.
pub fn replace(ctx: &mut Context, row: &Row) -> Result<Value> {
    let (text, replacement, occurrence) = (row.text(0), row.text(2), row.int_or(4, 0));
    let (skipped, searched) = split_at_position(&text, row.int_or(3, 1))?;
    let pattern = pattern(ctx, row, 5, true)?;
    let mut search = Search::new(ctx, pattern, searched)?;
    let last = if occurrence == 0 { i64::MAX } else { occurrence.max(1) };
    let (mut out, mut copied) = (skipped.to_owned(), 0);
    for nth in 1..=last {
        let Some(found) = search.next_match(ctx)? else { break };
        if nth >= occurrence {
            ctx.spend(replacement.len())?;
            out.push_str(&searched[copied..found.start()]);
            copied = found.end();
            let mut groups = None;
            expand(&replacement, &mut out, |index| {
                let groups = match &mut groups {
                    _ if index == 0 => return Ok(&searched[found.range()]),
                    Some(groups) => groups,
                    absent => absent.insert(search.groups(ctx, found)?),
                };
                if index >= groups.group_len() {
                    return Err(error("Substitution number is out of range"));
                }
                Ok(groups.get_group(index).map_or("", |span| &searched[span]))
            })?;
            if !ctx.allows_string("regexp_replace", out.len() + searched.len() - copied)? {
                return Ok(Value::Null);
            }
        }
    }
    Ok((out + &searched[copied..]).into())
}

/// Appends a replacement, in which `\0` to `\9` name groups. Stops once the size limit is exceeded.
fn expand<'t>(replacement: &str, out: &mut String, mut group: impl FnMut(usize) -> Result<&'t str>) -> Result<()> {
    let mut chars = replacement.chars();
    while let Some(c) = chars.next().filter(|_| out.len() <= limits::VALUE_BYTES) {
        let literal = if c == '\\' { chars.next() } else { Some(c) };
        match literal.filter(|_| c == '\\').and_then(|escaped| escaped.to_digit(10)) {
            Some(index) => out.push_str(group(index as usize)?),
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

/// Returns the match that the `occurrence` argument selects. `flags` is the index of the flags argument.
fn find(ctx: &mut Context, row: &Row, text: &str, flags: usize) -> Result<Option<Match>> {
    let pattern = pattern(ctx, row, flags, false)?;
    let mut search = Search::new(ctx, pattern, text)?;
    for _ in 1..row.int_or(3, 1) {
        if search.next_match(ctx)?.is_none() {
            return Ok(None);
        }
    }
    search.next_match(ctx)
}

/// Returns the compiled second argument. `flags` is the index of the flags argument.
fn pattern<'a>(ctx: &mut Context, row: &Row<'a>, flags: usize, has_groups: bool) -> Result<Cow<'a, Pattern>> {
    row.prepared(ctx, &[1, flags], |ctx| {
        let source = row.text(1);
        if source.is_empty() {
            return Err(error("Empty pattern is invalid"));
        }
        if source.len() > limits::REGEXP_BYTES {
            return Err(Error::limit("a regular expression", limits::REGEXP_BYTES, "bytes"));
        }
        let mut syntax = syntax::Config::new().case_insensitive(row.call.result.collation.ignores_case());
        for flag in if row.is_null(flags) { b"" } else { row.bytes(flags) } {
            syntax = match flag {
                b'i' | b'c' => syntax.case_insensitive(*flag == b'i'),
                b'm' => syntax.multi_line(true),
                b's' => syntax.dot_matches_new_line(true),
                _ => return Err(error("Invalid match type")),
            };
        }
        Pattern::compile(ctx, translate(&source)?, syntax, has_groups)
    })
}

/// Rewrites what `regex-syntax` reads differently. In Go, classes have no set operators and a stray brace is a literal.
/// Go also rejects a repetition of a repetition, such as `a**`, and has no `\u`.
fn translate(mut rest: &str) -> Result<String> {
    let mut out = String::new();
    let mut in_class = false;
    while let Some(c) = rest.chars().next() {
        let after = &rest[c.len_utf8()..];
        // The number of bytes after `c` that are copied with it.
        let mut extra = 0;
        match c {
            '\\' if after.starts_with(['u', 'U']) => return Err(error("invalid escape sequence")),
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
            _ if !in_class && strip_repetition(rest).and_then(strip_repetition).is_some() => {
                return Err(error("invalid nested repetition operator"));
            }
            _ => {}
        }
        out.push(c);
        out.push_str(&after[..extra]);
        rest = &after[extra..];
    }
    Ok(out)
}

/// Removes a leading repetition operator, with the `?` that makes it lazy.
fn strip_repetition(text: &str) -> Option<&str> {
    let rest = match text.strip_prefix('{') {
        Some(count) if is_repetition_count(count) => count.split_once('}')?.1,
        _ => text.strip_prefix(['*', '+', '?'])?,
    };
    Some(rest.strip_prefix('?').unwrap_or(rest))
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
            regex_syntax::escape(argument).into()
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
