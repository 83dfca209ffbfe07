//! Reads the structure that twemproxy accepts: a map of pools, each a map of scalars and lists. Anything else is an error.

use saphyr_parser::{Event, Parser, ScalarStyle, StrInput};

/// A pool's name and its settings, in file order.
pub type Pool = (String, Vec<Setting>);

/// One key of a pool.
#[derive(Debug, PartialEq, Eq)]
pub struct Setting {
    /// Starts at 1.
    pub line: usize,
    pub key: String,
    pub value: Value,
}

/// The value of a setting.
#[derive(Debug, PartialEq, Eq)]
pub enum Value {
    Scalar(String),
    List(Vec<String>),
}

struct Events<'a> {
    parser: Parser<'a, StrInput<'a>>,
    /// Where the last event starts, or the last error is.
    line: usize,
}

/// Parses a whole file. The error starts with the line number.
pub fn parse(text: &str) -> Result<Vec<Pool>, String> {
    let mut events = Events {
        parser: Parser::new_from_str(text),
        line: 1,
    };
    events.pools().map_err(|error| format!("line {}: {error}", events.line))
}

impl<'a> Events<'a> {
    fn pools(&mut self) -> Result<Vec<Pool>, String> {
        let mut pools = Vec::new();
        loop {
            match self.next()? {
                Event::StreamEnd => return Ok(pools),
                Event::StreamStart | Event::DocumentStart(_) | Event::DocumentEnd => {}
                Event::MappingStart(..) => {
                    while let Some(name) = self.key()? {
                        let settings = self.settings(&name)?;
                        pools.push((name, settings));
                    }
                }
                event if is_nothing(&event) => {}
                _ => return Err("expected the name of a pool, and a colon".into()),
            }
        }
    }

    fn settings(&mut self, pool: &str) -> Result<Vec<Setting>, String> {
        let line = self.line;
        if !matches!(self.next()?, Event::MappingStart(..)) {
            self.line = line;
            return Err(format!("expected the settings of the pool {pool:?} on indented lines"));
        }
        let mut settings: Vec<Setting> = Vec::new();
        while let Some(key) = self.key()? {
            if settings.iter().any(|setting| setting.key == key) {
                return Err(format!("duplicate key {key}"));
            }
            let (line, value) = (self.line, self.value(&key)?);
            settings.push(Setting { line, key, value });
        }
        Ok(settings)
    }

    /// Returns the next key of a map, or `None` at its end.
    fn key(&mut self) -> Result<Option<String>, String> {
        match self.next()? {
            Event::Scalar(key, ..) => Ok(Some(key.into())),
            Event::MappingEnd => Ok(None),
            _ => Err("expected KEY: VALUE".into()),
        }
    }

    fn value(&mut self, key: &str) -> Result<Value, String> {
        let mut items = Vec::new();
        match self.next()? {
            event if is_nothing(&event) => {}
            Event::Scalar(value, ..) => return Ok(Value::Scalar(value.into())),
            Event::SequenceStart(..) => loop {
                match self.next()? {
                    Event::Scalar(item, ..) => items.push(item.into()),
                    Event::SequenceEnd => break,
                    _ => {
                        return Err(format!(
                            "{key}: expected a single value in each item; quote one that has \": \""
                        ));
                    }
                }
            },
            _ => {
                return Err(format!(
                    "{key}: expected a single value or a list; quote a value that starts with {{"
                ));
            }
        }
        Ok(Value::List(items))
    }

    fn next(&mut self) -> Result<Event<'a>, String> {
        let event = self.parser.next().ok_or("the file ends too early")?;
        let (event, span) = event.map_err(|error| {
            self.line = error.marker().line();
            error.info().to_owned()
        })?;
        self.line = span.start.line();
        match &event {
            // Anchors are numbered from 1.
            Event::Scalar(_, _, anchor, tag) | Event::SequenceStart(anchor, tag) | Event::MappingStart(anchor, tag)
                if *anchor != 0 || tag.is_some() =>
            {
                Err("YAML anchors and tags are not supported; quote the value if it is a string".into())
            }
            _ => Ok(event),
        }
    }
}

/// Returns true for a value that was left out.
fn is_nothing(event: &Event<'_>) -> bool {
    matches!(event, Event::Scalar(text, ScalarStyle::Plain, ..) if text.is_empty())
}
