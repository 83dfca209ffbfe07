//! Applies the changes between two bundles to files that someone may have edited.
//!
//! Each function takes three versions: `base` from the previous bundle, `local` from the node, and `new`. For example, if a bundle
//! adds `db-4` to `peer-allowed-cn`, and the operator has added `tools`, the result has both. Where both have changed any other
//! setting, the operator's value stays. Comments and layout stay too.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use anyhow::{Result, anyhow, ensure};
use toml::Value;
use toml::de::{DeTable, DeValue};

/// The lists that are merged name by name.
const HOST_LISTS: [&str; 2] = ["peer-allowed-cn", "admin-allowed-cn"];

pub struct Merged {
    pub text: String,
    /// The keys of the edited settings for which the bundle has a new value.
    pub kept: Vec<String>,
}

/// The lines that start a section, such as `[server]`, and a key in it.
type Name = (String, String);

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
        let value = match [&base, &local, &new].map(|document| document.values.get(name)) {
            [base, local, new] if new == base || new == local => continue,
            // A schedule may still use the destination.
            [_, _, None] if section.starts_with("[[") || section == "[backup]" => continue,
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
    let line_start = |span: &Range<usize>| text[..span.start].rfind('\n').map_or(0, |end| end + 1);
    let (range, replacement) = match (spans.get(name), &value) {
        (Some(span), Some(value)) => (span.clone(), value.to_string()),
        (Some(span), None) => (line_start(span)..span.end, String::new()),
        (None, Some(value)) => {
            let after_header = format!("\n{text}")
                .find(&format!("\n{section}\n"))
                .map(|at| at + section.len() + 1);
            let neighbor = spans.iter().find(|((other, _), _)| other == section);
            match after_header.or(neighbor.map(|(_, span)| line_start(span))) {
                Some(at) => (at..at, format!("{key} = {value}\n")),
                None => (text.len()..text.len(), format!("\n{section}\n{key} = {value}\n")),
            }
        }
        (None, None) => return Ok(()),
    };
    text.replace_range(range, &replacement);
    values.remove(name);
    values.extend(value.map(|value| (name.clone(), value)));
    ensure!(
        Document::parse(text).is_ok_and(|edited| edited.values == values),
        "cannot update {key}, because the file uses inline tables or dotted keys; give it a section {section}"
    );
    Ok(())
}

impl Document {
    /// An error does not quote the line, which may contain credentials.
    fn parse(text: &str) -> Result<Document> {
        let table = DeTable::parse(text).map_err(|error| {
            let before = text.bytes().take(error.span().unwrap_or_default().start);
            anyhow!(
                "line {}: {}",
                1 + before.filter(|byte| *byte == b'\n').count(),
                error.message()
            )
        })?;
        let mut document = Document::default();
        document.add(text, "", "", table.get_ref());
        Ok(document)
    }

    /// Adds the table with the dotted `prefix`. A repeated section is identified by its `name`. An inline table is one value.
    fn add(&mut self, text: &str, prefix: &str, section: &str, table: &DeTable<'_>) {
        for (key, value) in table {
            let (key, source) = (key.get_ref().to_string(), &text[value.span()]);
            match value.get_ref() {
                DeValue::Table(inner) if !source.starts_with('{') => {
                    self.add(text, &format!("{prefix}{key}."), &format!("[{prefix}{key}]"), inner);
                }
                DeValue::Array(items) if source.starts_with("[[") => {
                    for inner in items.iter().filter_map(|item| item.get_ref().as_table()) {
                        let name = inner.get("name").and_then(|name| name.get_ref().as_str()).unwrap_or_default();
                        self.add(
                            text,
                            &format!("{prefix}{key}."),
                            &format!("[[{prefix}{key}]]\nname = {name:?}"),
                            inner,
                        );
                    }
                }
                _ if key == "name" && section.starts_with("[[") => {}
                _ => {
                    let name = (section.to_owned(), key);
                    self.values
                        .insert(name.clone(), source.parse().unwrap_or_else(|_| source.into()));
                    self.spans.insert(name, value.span());
                }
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
        let expected = "[a] # ours\nfree = 2 # why\nadded = 2\nedited = 7\n\npeer-allowed-cn = [\"1\", \"tools\", \"4\"]\n\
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
    fn a_layout_that_cannot_be_edited_is_an_error() {
        for local in ["a = { b = 1 }", "a.b = 1"] {
            let error = settings("", local, "[a]\nc = 2").err().expect(local).to_string();
            assert!(error.starts_with("cannot update c"), "{error}");
        }
    }
}
