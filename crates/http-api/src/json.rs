//! Parses JSON within limits, into a tree from which `request` takes its fields.
//!
//! `serde_json::Value` would take many times the body's memory for a long list of zeros, would let a repeated field silently
//! replace the first, and could not name the field that has a syntax error. No error here quotes a value.

use std::fmt;

use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};

use crate::failure::{Code, Failure};

/// The items of one list.
pub const ITEMS_MAX: usize = 2_000_000;
/// The largest integer that every JSON library keeps exact.
pub const EXACT_MAX: i64 = (1 << 53) - 1;
/// As in `{"mutations": [{"key": {"hex": "00"}}]}`.
const DEPTH_MAX: usize = 4;
const FIELDS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 64;
/// A body can have this many values, and one more for each [`BYTES_PER_VALUE`]. Its size thus limits the memory of its tree.
const FREE_VALUES: usize = 200_000;
const BYTES_PER_VALUE: usize = 6;
/// Windows programs start a file with it.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

#[derive(Debug)]
pub enum Json {
    Bool(bool),
    /// Within [`EXACT_MAX`] of zero.
    Integer(i64),
    Text(String),
    List(Vec<Json>),
    Object(Fields),
    /// Null, or another number. No field accepts these.
    Other,
}

/// The fields of an object that have not been taken yet.
#[derive(Debug)]
pub struct Fields(Vec<(String, Json)>);

#[derive(Default)]
struct Parser {
    depth: usize,
    values: usize,
    values_max: usize,
    is_too_large: bool,
    /// The path to the error, from the inside out.
    path: Vec<String>,
}

impl Json {
    pub fn parse(body: &[u8]) -> Result<Json, Failure> {
        let mut input = serde_json::Deserializer::from_slice(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(body));
        let mut parser = Parser {
            values_max: FREE_VALUES + body.len() / BYTES_PER_VALUE,
            ..Parser::default()
        };
        let parsed = parser.deserialize(&mut input).and_then(|json| input.end().map(|()| json));
        parsed.map_err(|error| {
            let code = if parser.is_too_large { Code::TooLarge } else { Code::Invalid };
            let kind = if error.is_data() { "" } else { "invalid JSON: " };
            let failure = Failure::new(code, format!("{kind}{error}"));
            match &parser.path[..] {
                [] => failure.in_field("body"),
                path => path.iter().fold(failure, |failure, name| failure.in_field(name)),
            }
        })
    }

    /// Converts an object with `take`, and rejects the fields that it leaves.
    pub fn object<T>(self, take: impl FnOnce(&mut Fields) -> Result<T, Failure>) -> Result<T, Failure> {
        let Json::Object(mut fields) = self else {
            return Err(Failure::invalid("expected a JSON object"));
        };
        let taken = take(&mut fields)?;
        match fields.0.first() {
            Some((name, _)) => Err(Failure::invalid("unknown field, or one that the other fields exclude").in_field(name)),
            None => Ok(taken),
        }
    }

    pub fn list<T>(self, convert: fn(Json) -> Result<T, Failure>) -> Result<Vec<T>, Failure> {
        let Json::List(items) = self else {
            return Err(Failure::invalid("expected a list"));
        };
        let convert = |(index, item)| convert(item).map_err(|failure| failure.in_item(index));
        items.into_iter().enumerate().map(convert).collect()
    }
}

impl Fields {
    pub fn optional<T>(&mut self, name: &str, convert: fn(Json) -> Result<T, Failure>) -> Result<Option<T>, Failure> {
        let at = self.0.iter().position(|(given, _)| given == name);
        let converted = at.map(|at| convert(self.0.remove(at).1)).transpose();
        converted.map_err(|failure| failure.in_field(name))
    }

    pub fn required<T>(&mut self, name: &str, convert: fn(Json) -> Result<T, Failure>) -> Result<T, Failure> {
        let missing = || Failure::invalid("this field is required").in_field(name);
        self.optional(name, convert)?.ok_or_else(missing)
    }
}

impl Parser {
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
    type Value = Json;

    fn deserialize<D: de::Deserializer<'de>>(self, input: D) -> Result<Json, D::Error> {
        self.values += 1;
        self.check_count(self.values, self.values_max, "values in a body of this size")?;
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for &mut Parser {
    type Value = Json;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_unit<E>(self) -> Result<Json, E> {
        Ok(Json::Other)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Json, E> {
        Ok(Json::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Json, E> {
        self.visit_f64(value as f64)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Json, E> {
        self.visit_f64(value as f64)
    }

    fn visit_f64<E>(self, value: f64) -> Result<Json, E> {
        let is_exact = value.fract() == 0.0 && value.abs() <= EXACT_MAX as f64;
        Ok(if is_exact { Json::Integer(value as i64) } else { Json::Other })
    }

    fn visit_str<E>(self, text: &str) -> Result<Json, E> {
        Ok(Json::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        self.descend()?;
        let mut items = Vec::new();
        loop {
            let next = input.next_element_seed(&mut *self);
            let Some(item) = next.inspect_err(|_| self.path.push(format!("[{}]", items.len())))? else {
                self.depth -= 1;
                return Ok(Json::List(items));
            };
            items.push(item);
            self.check_count(items.len(), ITEMS_MAX, "items")?;
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Json, A::Error> {
        self.descend()?;
        let mut fields: Vec<(String, Json)> = Vec::new();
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
        Ok(Json::Object(Fields(fields)))
    }
}
