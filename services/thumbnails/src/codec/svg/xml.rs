//! The XML layer of SVG: detection, character encodings, and limits on what the parser is given.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};

use encoding_rs::{Encoding, UTF_8};
use memchr::{memchr, memmem};
use resvg::usvg::roxmltree::{Document, ParsingOptions};

use super::{BYTES_MAX, decode_error};
use crate::codec::CodecError;

/// The limit on distinct namespace prefixes. Drawing programs declare about ten.
const PREFIXES_MAX: usize = 64;
/// The limit on the length of a prefix, and of its namespace URI.
const PREFIX_BYTES_MAX: usize = 256;
/// The limit on attribute pairs, summed over all elements. One element with 10,000 attributes takes half a second to parse.
const PAIRS_MAX: usize = 100_000_000;
const NODES_MAX: u32 = 1 << 20;
/// The length of an entity's value. Illustrator uses entities for namespaces and styles.
const ENTITY_BYTES_MAX: usize = 1024;
/// The total length of all entity references after expansion.
const EXPANDED_BYTES_MAX: usize = 8 << 20;

/// Returns true if the root element is `svg`.
pub fn is_svg(bytes: &[u8]) -> bool {
    let start = &bytes[..bytes.len().min(BYTES_MAX)];
    let text = Encoding::for_bom(start).map(|(encoding, _)| encoding.decode_with_bom_removal(start).0);
    let start = text.as_deref().map_or(start, str::as_bytes).trim_ascii_start();
    root_name(start).is_some_and(|name| name == b"svg" || name.ends_with(b":svg"))
}

fn root_name(start: &[u8]) -> Option<&[u8]> {
    let mut rest = start.strip_prefix(b"<")?;
    while matches!(rest.first()?, b'!' | b'?') {
        if rest.starts_with(b"!--") {
            rest = &rest[memmem::find(rest, b"-->")?..];
        }
        rest = &rest[memchr(b'<', rest)? + 1..];
    }
    rest.split(|byte| byte.is_ascii_whitespace() || b"/>".contains(byte)).next()
}

/// The XML declaration at the start of a file.
pub fn declaration(bytes: &[u8]) -> Option<&str> {
    bytes
        .strip_prefix(b"<?xml")?
        .first()
        .filter(|next| next.is_ascii_whitespace())?;
    str::from_utf8(&bytes[..memmem::find(bytes, b"?>")? + 2]).ok()
}

/// Converts a file to UTF-8, according to its byte order mark or its declaration.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, CodecError> {
    let bytes = bytes.trim_ascii_start();
    let label = declaration(bytes).and_then(|text| text.split_once("encoding")?.1.split(['"', '\'']).nth(1));
    let declared = label.and_then(|label| Encoding::for_label(label.as_bytes()));
    // A declaration that is readable as ASCII is not in UTF-16, whatever it says.
    match declared.map_or(UTF_8, Encoding::output_encoding).decode(bytes) {
        (text, _, false) => Ok(text),
        (_, encoding, true) => Err(decode_error(format!(
            "the text is not valid {}; declare its encoding",
            encoding.name()
        ))),
    }
}

/// The length of `text` without the base64 data of embedded files.
pub fn markup_len(text: &str) -> usize {
    let is_data = |byte: &u8| byte.is_ascii_alphanumeric() || byte.is_ascii_whitespace() || b"+/&#;%".contains(byte);
    let data = text
        .split(";base64,")
        .skip(1)
        .map(|rest| rest.bytes().take_while(is_data).count());
    text.len() - data.sum::<usize>()
}

/// Parses a document, unless that would take too much time or memory.
pub fn parse(text: &str) -> Result<Document<'_>, CodecError> {
    if !is_cheap_to_parse(text) {
        return Err(decode_error("too many prefixes or attributes"));
    }
    check_entities(text)?;
    let options = ParsingOptions {
        allow_dtd: true,
        nodes_limit: NODES_MAX,
        ..ParsingOptions::default()
    };
    Document::parse_with_options(text, options).map_err(decode_error)
}

fn check_entities(text: &str) -> Result<(), CodecError> {
    let (mut lens, mut declarations) = (HashMap::new(), 0);
    for declaration in text.split("<!ENTITY").skip(1) {
        let entity = plain_entity(declaration);
        let (name, value) = entity
            .ok_or_else(|| decode_error("entities must be short text, without markup, other entities or external files"))?;
        let len = lens.entry(name).or_insert(0);
        *len = value.len().max(*len);
        declarations += 1;
    }
    let references = text.split('&').skip(1).filter_map(|rest| lens.get(rest.split_once(';')?.0));
    // The parser searches all declarations for each reference.
    if references.clone().count() * declarations > PAIRS_MAX || references.sum::<usize>() > EXPANDED_BYTES_MAX {
        Err(decode_error("the entities expand to too much text"))
    } else {
        Ok(())
    }
}

/// The name and value of an entity that stands for plain text.
fn plain_entity(declaration: &str) -> Option<(&str, &str)> {
    let (name, rest) = declaration
        .trim_ascii_start()
        .split_once(|next: char| next.is_ascii_whitespace())?;
    let (quote, rest) = rest
        .trim_ascii_start()
        .split_at_checked(1)
        .filter(|(quote, _)| matches!(*quote, "'" | "\""))?;
    let (value, _) = rest.split_once(quote)?;
    // A browser parses the value again after it has replaced character references.
    let is_harmless = |reference: &str| {
        let name = reference.split_once(';').map_or("", |(name, _)| name);
        let code = match name.strip_prefix("#x") {
            Some(hex) => u32::from_str_radix(hex, 16).ok(),
            None => name.strip_prefix('#').and_then(|decimal| decimal.parse().ok()),
        };
        matches!(name, "amp" | "quot" | "apos") || code.and_then(char::from_u32).is_some_and(|code| !matches!(code, '<' | '&'))
    };
    let is_plain = value.len() <= ENTITY_BYTES_MAX && !value.contains('<') && value.split('&').skip(1).all(is_harmless);
    is_plain.then_some((name, value))
}

/// Returns true if parsing will finish quickly, which matters because it cannot be cancelled. The parser compares all pairs of
/// attributes in an element. At each element that declares a prefix, it also compares all pairs of prefixes in scope.
fn is_cheap_to_parse(text: &str) -> bool {
    // Attribute values cannot contain `<`.
    let elements = text
        .split('<')
        .map(|element| element.bytes().filter(|byte| *byte == b'=').count());
    if elements.map(|count| count * count).sum::<usize>() > PAIRS_MAX {
        return false;
    }
    let mut prefixes = HashSet::new();
    text.split("xmlns:").skip(1).all(|rest| {
        let end = rest.find(|next: char| next.is_ascii_whitespace() || "='\"".contains(next));
        let (prefix, rest) = rest.split_at(end.unwrap_or(rest.len()));
        // Without `=`, this is text or script and not a declaration.
        let Some(value) = rest.trim_start().strip_prefix('=') else {
            return true;
        };
        let mut value = value.trim_start().chars();
        let address = value.next().and_then(|quote| value.as_str().find(quote));
        prefixes.insert(prefix);
        let is_short = prefix.len() <= PREFIX_BYTES_MAX && address.is_some_and(|len| len <= PREFIX_BYTES_MAX);
        is_short && prefixes.len() <= PREFIXES_MAX
    })
}
