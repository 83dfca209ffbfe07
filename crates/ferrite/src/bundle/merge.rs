//! Applies the changes between two bundles to files that someone may have edited.
//!
//! Each function takes three versions: `base` from the previous bundle, `local` from the node, and `new`. For example, if a bundle
//! adds `db-4` to `peer-allowed-cn`, and the operator has added `tools`, the result has both. Where both have changed any other
//! setting, the operator's value stays. Comments and layout stay too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Context, Result, anyhow, ensure};
use toml::Value;
use toml_edit::{ArrayOfTables, DocumentMut, Item, Table};

/// The lists that are merged name by name.
const HOST_LISTS: [&str; 2] = ["peer-allowed-cn", "admin-allowed-cn"];

pub struct Merged {
    pub text: String,
    /// The keys of the edited settings for which the bundle has a new value.
    pub kept: Vec<String>,
}

/// The header of a section, and a key in it.
type Name = (Vec<Part>, String);

/// One of the dotted parts of a header.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Part {
    key: String,
    /// Identifies a repeated section, such as `[[destinations]]`.
    name: Option<String>,
}

#[derive(Default)]
struct Document {
    values: BTreeMap<Name, Value>,
    /// Where each value is in the text.
    spans: BTreeMap<Name, Range<usize>>,
}

/// Merges TOML files.
pub fn settings(base: &str, local: &str, new: &str) -> Result<Merged> {
    let mut merged = Merged {
        text: local.to_owned(),
        kept: Vec::new(),
    };
    let (base, local, new) = (Document::parse(base)?, Document::parse(local)?, Document::parse(new)?);
    for name @ (section, key) in BTreeSet::from_iter(base.values.keys().chain(new.values.keys())) {
        let is_destination = section.last().is_some_and(|part| part.name.is_some()) || header(section) == "backup";
        let value = match [&base, &local, &new].map(|document| document.values.get(name)) {
            [base, local, new] if new == base || new == local => continue,
            // A schedule may still use the destination.
            [_, _, None] if is_destination => continue,
            [base, local, new] if local == base => new.cloned(),
            // An empty list allows every name.
            [base, Some(Value::Array(local)), Some(Value::Array(new))]
                if HOST_LISTS.contains(&key.as_str()) && !local.is_empty() =>
            {
                let base = base.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
                Some(Value::Array(list(base, local, new)))
            }
            _ => {
                merged.kept.push(key.clone());
                continue;
            }
        };
        set(&mut merged.text, name, value)?;
    }
    Ok(merged)
}

/// Merges files of CA certificates. The result has all those of `new`, which the node's certificate may need.
pub fn authorities(base: &str, local: &str, new: &str) -> String {
    let [base, local, new] = [base, local, new].map(certificates);
    let added = local.iter().filter(|block| !base.contains(block) && !new.contains(block));
    new.iter().chain(added).map(String::as_str).collect()
}

/// Splits a PEM file into its certificates.
pub fn certificates(text: &str) -> Vec<String> {
    const END: &str = "-----END CERTIFICATE-----";
    let blocks = text.split_inclusive(END).filter(|block| block.ends_with(END));
    Vec::from_iter(blocks.filter_map(|block| Some(block[block.rfind("-----BEGIN")?..].replace('\r', "") + "\n")))
}

fn list(base: &[Value], local: &[Value], new: &[Value]) -> Vec<Value> {
    let kept = local.iter().filter(|item| new.contains(item) || !base.contains(item));
    let added = new.iter().filter(|item| !base.contains(item) && !local.contains(item));
    kept.chain(added).cloned().collect()
}

/// Changes, adds or removes one setting, and verifies that no other has changed.
fn set(text: &mut String, name: &Name, value: Option<Value>) -> Result<()> {
    let (Document { mut values, spans }, (section, key)) = (Document::parse(text)?, name);
    let failure = || {
        let header = header(section);
        format!("cannot update {key}, because the file lays out its tables differently; give it a section [{header}]")
    };
    match (&value, spans.get(name)) {
        (Some(value), _) => {
            let mut document: DocumentMut = text.parse().ok().with_context(failure)?;
            let table = section.iter().try_fold(document.as_table_mut(), open).with_context(failure)?;
            let mut new: toml_edit::Value = value.to_string().parse().ok().with_context(failure)?;
            let item = table.entry(key).or_insert(Item::None);
            if let Some(old) = item.as_value() {
                *new.decor_mut() = old.decor().clone();
            }
            *item = Item::Value(new);
            *text = document.to_string();
        }
        // `Table::remove` would also remove the comments around the setting.
        (None, Some(span)) => {
            let line_start = text[..span.start].rfind('\n').map_or(0, |end| end + 1);
            text.replace_range(line_start..span.end, "");
        }
        (None, None) => {}
    }
    values.remove(name);
    values.extend(value.map(|value| (name.clone(), value)));
    ensure!(Document::parse(text).is_ok_and(|edited| edited.values == values), failure());
    Ok(())
}

/// Returns a section of `parent`, after adding it if it is missing. Returns `None` if its key holds something else.
fn open<'a>(parent: &'a mut Table, part: &Part) -> Option<&'a mut Table> {
    let (entry, mut added) = (parent.entry(&part.key), Table::new());
    let Some(name) = &part.name else {
        // It gets a header only if it gets a setting.
        added.set_implicit(true);
        return entry.or_insert(Item::Table(added)).as_table_mut();
    };
    let tables = entry
        .or_insert(Item::ArrayOfTables(ArrayOfTables::new()))
        .as_array_of_tables_mut()?;
    if !tables.iter().any(|table| name_of(table) == name) {
        added.insert("name", toml_edit::value(name));
        tables.push(added);
    }
    tables.iter_mut().filter(|table| name_of(table) == name).last()
}

fn name_of(table: &Table) -> &str {
    table.get("name").and_then(Item::as_str).unwrap_or_default()
}

fn header(section: &[Part]) -> String {
    Vec::from_iter(section.iter().map(|part| part.key.as_str())).join(".")
}

impl Document {
    /// An error does not quote the line, which may contain credentials.
    fn parse(text: &str) -> Result<Document> {
        let parsed = toml_edit::Document::parse(text).map_err(|error| {
            let before = text.bytes().take(error.span().unwrap_or_default().start);
            anyhow!(
                "line {}: {}",
                1 + before.filter(|byte| *byte == b'\n').count(),
                error.message()
            )
        })?;
        let mut document = Document::default();
        document.add(text, &[], parsed.as_table());
        Ok(document)
    }

    /// Adds the settings of `table` and of the sections below it. An inline table is one value.
    fn add(&mut self, text: &str, section: &[Part], table: &Table) {
        let is_repeated = section.last().is_some_and(|part| part.name.is_some());
        for (key, item) in table {
            let below = |name: Option<&str>| {
                let (key, name) = (key.to_owned(), name.map(str::to_owned));
                [section, &[Part { key, name }]].concat()
            };
            match item {
                Item::Table(inner) => self.add(text, &below(None), inner),
                Item::ArrayOfTables(tables) => {
                    for inner in tables {
                        self.add(text, &below(Some(name_of(inner))), inner);
                    }
                }
                Item::Value(value) if !(is_repeated && key == "name") => {
                    let span = value.span().expect("a parsed value has a span");
                    let (name, source) = ((section.to_vec(), key.to_owned()), &text[span.clone()]);
                    self.values
                        .insert(name.clone(), source.parse().unwrap_or_else(|_| source.into()));
                    self.spans.insert(name, span);
                }
                Item::Value(_) | Item::None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn edits_and_comments_stay() {
        let base = "[a]\nfree = 1\nedited = 1\ndeleted = 1\ngone = 1\npeer-allowed-cn = ['1', '2', '3']\n";
        let local = "[a] # ours\nfree = 1 # why\nedited = 7\ngone = 1\npeer-allowed-cn = [\n  '1', '2', 'tools',\n]";
        let new = "[a]\nfree = 2\nedited = 2\ndeleted = 2\nadded = 2\npeer-allowed-cn = ['1', '3', '4']\n[b.c]\nd = { e = 2 }";
        let Merged { text, kept } = settings(base, local, new).unwrap();
        let expected = "[a] # ours\nfree = 2 # why\nedited = 7\n\npeer-allowed-cn = [\"1\", \"tools\", \"4\"]\nadded = 2\n\n\
                        [b.c]\nd = { e = 2 }\n";
        assert_eq!((text.as_str(), kept.join(" ").as_str()), (expected, "deleted edited"));
        assert_eq!(
            settings(base, &text, new).unwrap().text,
            text,
            "after an interrupted installation"
        );
    }

    #[test]
    fn destinations_are_matched_by_name() {
        let section = |name: &str, url: &str| format!("\n[[destinations]]\nname = \"{name}\"\nurl = \"{url}\"\n");
        let (own, first, second) = (section("own", "/0"), section("backups", "/1"), section("backups", "/2"));
        let added = settings("", &own, &first).unwrap().text;
        assert_eq!(settings(&first, &added, &second).unwrap().text, own + &second);
    }

    #[test]
    fn dotted_keys_can_be_extended() {
        assert_eq!(settings("", "a.b = 1", "[a]\nc = 2").unwrap().text, "a.b = 1\na.c = 2\n");
    }

    #[test]
    fn comments_stay_around_a_removed_and_a_changed_setting() {
        let local = "# first\nchanged = 1\n# second\ngone = 1 # third\n";
        let merged = settings("changed = 1\ngone = 1", local, "changed = 2").unwrap();
        assert_eq!(merged.text, "# first\nchanged = 2\n# second\n # third\n");
    }

    #[test]
    fn a_layout_that_cannot_be_edited_is_an_error() {
        for local in ["a = { b = 1 }", "[a.c]\nb = 1"] {
            let error = settings("", local, "[a]\nc = 2").err().expect(local).to_string();
            assert!(error.starts_with("cannot update c"), "{error}");
        }
    }
}
