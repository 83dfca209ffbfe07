//! Parses JSON or MessagePack within limits, into a tree from which `request` takes its fields.
//!
//! `serde_json::Value` would take many times the body's memory for a long list of zeros, would let a repeated field silently
//! replace the first, and could not name the field that has a syntax error. No error here quotes a value.

use std::fmt;

use bytes::Bytes;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use crate::failure::{Code, Failure};
use crate::response::Format;

/// The items of one list.
pub const ITEMS_MAX: usize = 2_000_000;
/// The largest integer that every JSON library keeps exact.
pub const EXACT_MAX: i64 = (1 << 53) - 1;
/// As in `{"reads": [{"reverse_of": {"end": {"hex": "00"}}}]}`.
const DEPTH_MAX: usize = 5;
const FIELDS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 64;
/// A body can have this many values, and one more for each [`BYTES_PER_VALUE`]. Its size thus limits the memory of its tree.
const FREE_VALUES: usize = 200_000;
const BYTES_PER_VALUE: usize = 6;
const BINARY_BYTES_PER_VALUE: usize = 4;
/// Windows programs start a file with it.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug)]
pub enum Node {
    Bool(bool),
    /// Within [`EXACT_MAX`] of zero.
    Integer(i64),
    /// Only MessagePack has these two.
    Wide(i64),
    Binary(Bytes),
    Text(String),
    List(Vec<Node>),
    Object(Fields),
    /// Null, or another number. No field accepts these.
    Other,
}

/// The fields of an object that have not been taken yet.
#[derive(Debug)]
pub struct Fields(Vec<(String, Node)>);

#[derive(Default)]
struct Parser {
    /// The body, if it is MessagePack.
    binary: Option<Bytes>,
    depth: usize,
    values: usize,
    values_max: usize,
    is_too_large: bool,
    /// The path to the error, from the inside out.
    path: Vec<String>,
}

impl Node {
    pub fn parse(body: &Bytes, format: Format) -> Result<Node, Failure> {
        let mut parser = Parser::default();
        let parsed = match format {
            Format::Json => parser.parse_json(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body)),
            Format::MessagePack => parser.parse_binary(body),
        };
        parsed.map_err(|message| {
            let code = if parser.is_too_large { Code::TooLarge } else { Code::Invalid };
            let failure = Failure::new(code, message);
            match &parser.path[..] {
                [] => failure.in_field("body"),
                path => path.iter().fold(failure, |failure, name| failure.in_field(name)),
            }
        })
    }

    /// Converts an object with `take`, and rejects the fields that it leaves.
    pub fn object<T>(self, take: impl FnOnce(&mut Fields) -> Result<T, Failure>) -> Result<T, Failure> {
        let Node::Object(mut fields) = self else {
            return Err(Failure::invalid("expected a JSON object"));
        };
        let taken = take(&mut fields)?;
        match fields.0.first() {
            Some((name, _)) => Err(Failure::invalid("unknown field, or one that the other fields exclude").in_field(name)),
            None => Ok(taken),
        }
    }

    pub fn list<T>(self, convert: impl Fn(Node) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
        let Node::List(items) = self else {
            return Err(Failure::invalid("expected a list"));
        };
        let convert = |(index, item)| convert(item).map_err(|failure| failure.in_item(index));
        items.into_iter().enumerate().map(convert).collect()
    }
}

impl Fields {
    pub fn optional<T>(&mut self, name: &str, convert: impl Fn(Node) -> Result<T, Failure>) -> Result<Option<T>, Failure> {
        let at = self.0.iter().position(|(given, _)| given == name);
        let converted = at.map(|at| convert(self.0.remove(at).1)).transpose();
        converted.map_err(|failure| failure.in_field(name))
    }

    pub fn required<T>(&mut self, name: &str, convert: impl Fn(Node) -> Result<T, Failure>) -> Result<T, Failure> {
        let missing = || Failure::invalid("this field is required").in_field(name);
        self.optional(name, convert)?.ok_or_else(missing)
    }
}

impl Parser {
    fn parse_json(&mut self, body: &[u8]) -> Result<Node, String> {
        self.values_max = FREE_VALUES + body.len() / BYTES_PER_VALUE;
        let mut input = serde_json::Deserializer::from_slice(body);
        let parsed = self.deserialize(&mut input).and_then(|node| input.end().map(|()| node));
        parsed.map_err(|error| format!("{}{error}", if error.is_data() { "" } else { "invalid JSON: " }))
    }

    /// The end of its frame ends a message, so bytes after the first value are ignored.
    fn parse_binary(&mut self, body: &Bytes) -> Result<Node, String> {
        (self.values_max, self.binary) = (FREE_VALUES + body.len() / BINARY_BYTES_PER_VALUE, Some(body.clone()));
        let parsed = self.deserialize(&mut rmp_serde::Deserializer::from_read_ref(body));
        parsed.map_err(|error| format!("invalid MessagePack: {error}"))
    }

    fn descend<E: de::Error>(&mut self) -> Result<(), E> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(E::custom(format!("more than {DEPTH_MAX} levels of nesting")));
        }
        Ok(())
    }

    fn check_count<E: de::Error>(&mut self, count: usize, max: usize, what: &str) -> Result<(), E> {
        if count <= max {
            return Ok(());
        }
        self.is_too_large = true;
        Err(E::custom(format!("more than {max} {what}")))
    }
}

impl<'de> DeserializeSeed<'de> for &mut Parser {
    type Value = Node;

    fn deserialize<D: de::Deserializer<'de>>(self, input: D) -> Result<Node, D::Error> {
        self.values += 1;
        self.check_count(self.values, self.values_max, "values in a body of this size")?;
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Parser {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value of the API")
    }

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Other)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Node, E> {
        match self.binary {
            Some(_) => Ok(Node::Wide(value)),
            None => self.visit_f64(value as f64),
        }
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Node, E> {
        i64::try_from(value).map_or(Ok(Node::Other), |value| self.visit_i64(value))
    }

    fn visit_borrowed_bytes<E>(self, bytes: &'de [u8]) -> Result<Node, E> {
        Ok(self
            .binary
            .as_ref()
            .map_or(Node::Other, |body| Node::Binary(body.slice_ref(bytes))))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Node, E> {
        let is_exact = value.fract() == 0.0 && value.abs() <= EXACT_MAX as f64;
        Ok(if is_exact { Node::Integer(value as i64) } else { Node::Other })
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Node, A::Error> {
        self.descend()?;
        let mut items = Vec::new();
        loop {
            let next = input.next_element_seed(&mut *self);
            let Some(item) = next.inspect_err(|_| self.path.push(format!("[{}]", items.len())))? else {
                self.depth -= 1;
                return Ok(Node::List(items));
            };
            items.push(item);
            self.check_count(items.len(), ITEMS_MAX, "items")?;
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Node, A::Error> {
        self.descend()?;
        let mut fields: Vec<(String, Node)> = Vec::new();
        while let Some(mut name) = input.next_key::<String>()? {
            // No known name is this long, and an error repeats it.
            name.truncate(name.floor_char_boundary(NAME_BYTES_MAX));
            let value = if fields.iter().any(|(earlier, _)| *earlier == name) {
                Err(de::Error::custom("repeated field"))
            } else {
                input.next_value_seed(&mut *self)
            };
            let value = value.inspect_err(|_| self.path.push(name.clone()))?;
            fields.push((name, value));
            self.check_count(fields.len(), FIELDS_MAX, "fields")?;
        }
        self.depth -= 1;
        Ok(Node::Object(Fields(fields)))
    }
}
