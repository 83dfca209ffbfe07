//! JSON path expressions, such as `$.items[last].name` and `$**.id`.

use std::collections::HashSet;
use std::ops::Range;

use super::compare::VISIT_STEPS;
use super::{Container, Json, unquote};
use crate::error::code;
use crate::expression::Prepared;
use crate::text::split_digits;
use crate::{Context, Error, Result, limits};

/// One step of a path. A negative index counts from the end, and -1 is `last`.
#[derive(Clone, PartialEq)]
pub(super) enum Leg {
    Key(String),
    Index(i64),
    /// Both ends are included.
    Range(i64, i64),
    AnyKey,
    AnyIndex,
    /// `**`
    Descendants,
}

impl Leg {
    /// Returns true if the leg selects `value` itself. A value that is not an array acts as an array of one element.
    pub fn selects_self(&self, value: Json) -> bool {
        match self {
            Leg::Descendants => true,
            Leg::Index(0 | -1) | Leg::Range(0, -1..) => !matches!(value, Json::Array(_)),
            _ => false,
        }
    }

    /// Returns the indexes of the children that the leg selects, if there are any.
    pub fn children<'a>(&self, value: Json<'a>) -> Option<(Container<'a>, Range<usize>)> {
        let (Json::Array(container) | Json::Object(container)) = value else {
            return None;
        };
        let resolve = |index: i64| usize::try_from(if index < 0 { container.len() as i64 + index } else { index }).ok();
        let (first, last) = match (self, value) {
            (Leg::Key(key), Json::Object(_)) => container.find(key.as_bytes()).map(|index| (index, index))?,
            (&Leg::Index(index), Json::Array(_)) => (resolve(index)?, resolve(index)?),
            (&Leg::Range(first, last), Json::Array(_)) => (resolve(first)?, resolve(last)?),
            (Leg::AnyKey, Json::Object(_)) | (Leg::AnyIndex, Json::Array(_)) | (Leg::Descendants, _) => (0, container.len()),
            _ => return None,
        };
        let range = first..container.len().min(last + 1);
        (!range.is_empty()).then_some((container, range))
    }
}

#[derive(Clone)]
pub struct Path {
    pub(super) legs: Vec<Leg>,
}

impl Path {
    pub fn parse(text: &str) -> Result<Path> {
        let mut parser = Parser { rest: text };
        let legs = parser.legs().ok_or_else(|| {
            let position = text[..text.len() - parser.rest.len()].chars().count().max(1);
            Error::new(
                code::JSON_PATH,
                format!("Invalid JSON path expression. The error is around character position {position}."),
            )
        })?;
        if legs.len() > limits::JSON_PATH_LEGS {
            return Err(Error::limit("a JSON path", limits::JSON_PATH_LEGS, "legs"));
        }
        Ok(Path { legs })
    }

    /// Returns true if the path selects at most one value.
    pub fn is_single(&self) -> bool {
        self.legs.iter().all(|leg| matches!(leg, Leg::Key(_) | Leg::Index(_)))
    }

    /// Returns the selected value. Fails if the path could select several.
    pub fn find<'a>(&self, document: Json<'a>) -> Result<Option<Json<'a>>> {
        if !self.is_single() {
            let message = "In this situation, path expressions may not contain the * and ** tokens or an array range.";
            return Err(Error::new(code::JSON_PATH_WILDCARD, message));
        }
        Ok(self.legs.iter().try_fold(document, |value, leg| match leg.children(value) {
            Some((container, range)) => Some(container.value(range.start)),
            None => leg.selects_self(value).then_some(value),
        }))
    }

    /// Appends each selected value once.
    pub fn find_all<'a>(&self, ctx: &mut Context, document: Json<'a>, found: &mut Vec<Json<'a>>) -> Result<()> {
        let visited = self.legs.contains(&Leg::Descendants).then(HashSet::new);
        Search { ctx, found, visited }.visit(document, 0, &self.legs)
    }
}

impl Prepared for Path {
    fn heap_bytes(&self) -> usize {
        let keys = self
            .legs
            .iter()
            .map(|leg| if let Leg::Key(key) = leg { key.len() } else { 0 });
        size_of_val(self.legs.as_slice()) + keys.sum::<usize>()
    }
}

struct Search<'s, 'a> {
    ctx: &'s mut Context,
    found: &'s mut Vec<Json<'a>>,
    /// Pairs of a value's address and the number of remaining legs. Only `**` can reach one twice.
    visited: Option<HashSet<(usize, usize)>>,
}

impl<'a> Search<'_, 'a> {
    fn visit(&mut self, value: Json<'a>, address: usize, legs: &[Leg]) -> Result<()> {
        // The higher cost also bounds the size of `found` and `visited`.
        self.ctx.spend(8 * VISIT_STEPS)?;
        if self
            .visited
            .as_mut()
            .is_some_and(|visited| !visited.insert((address, legs.len())))
        {
            return Ok(());
        }
        let Some((leg, rest)) = legs.split_first() else {
            self.found.push(value);
            return Ok(());
        };
        if leg.selects_self(value) {
            self.visit(value, address, rest)?;
        }
        if let Some((container, range)) = leg.children(value) {
            for index in range {
                let address = container.body.as_ptr().addr() + container.value_entry(index);
                self.visit(
                    container.value(index),
                    address,
                    if *leg == Leg::Descendants { legs } else { rest },
                )?;
            }
        }
        Ok(())
    }
}

struct Parser<'a> {
    rest: &'a str,
}

impl Parser<'_> {
    /// Skips whitespace, and then `token` if it is next.
    fn eat(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        self.rest.strip_prefix(token).map(|rest| self.rest = rest).is_some()
    }

    /// Stops after one leg more than the limit.
    fn legs(&mut self) -> Option<Vec<Leg>> {
        let mut legs = self.eat("$").then(Vec::new)?;
        while !self.rest.trim_start().is_empty() && legs.len() <= limits::JSON_PATH_LEGS {
            legs.push(if self.eat(".") {
                self.member()?
            } else if self.eat("[") {
                self.selection().filter(|_| self.eat("]"))?
            } else {
                (self.eat("**") && !self.rest.starts_with('*') && !self.rest.trim_start().is_empty())
                    .then_some(Leg::Descendants)?
            });
        }
        Some(legs)
    }

    fn member(&mut self) -> Option<Leg> {
        if self.eat("*") {
            return Some(Leg::AnyKey);
        }
        let key;
        if self.rest.starts_with('"') {
            let mut escaped = false;
            let length = self.rest.bytes().skip(1).position(|byte| {
                let closes = byte == b'"' && !escaped;
                escaped = byte == b'\\' && !escaped;
                closes
            })?;
            (key, self.rest) = self.rest.split_at(length + 2);
            return unquote(key).ok().map(Leg::Key);
        }
        let length = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '$');
        (key, self.rest) = self.rest.split_at(length.unwrap_or(self.rest.len()));
        key.starts_with(|c: char| !c.is_ascii_digit())
            .then(|| Leg::Key(key.to_owned()))
    }

    fn selection(&mut self) -> Option<Leg> {
        if self.eat("*") {
            return Some(Leg::AnyIndex);
        }
        let first = self.index()?;
        if !(self.rest.starts_with(char::is_whitespace) && self.eat("to ")) {
            return Some(Leg::Index(first));
        }
        let last = self.index()?;
        (first <= last || (first < 0) != (last < 0)).then_some(Leg::Range(first, last))
    }

    fn index(&mut self) -> Option<i64> {
        let from_end = self.eat("last");
        if from_end && !self.eat("-") {
            return Some(-1);
        }
        let digits;
        (digits, self.rest) = split_digits(self.rest.trim_start());
        let number = i64::from(digits.parse::<u32>().ok()?);
        Some(if from_end { -1 - number } else { number })
    }
}
