//! Loads the TOML configuration files of the server and the services, and generates their reference pages ([`docs`]).
//!
//! Sections are declared with [`base::section!`]. Errors give the file and line, but never quote the line, which may hold a
//! password. Each program validates its own values.

pub mod docs;

use std::path::Path;

use base::options::SectionDoc;
use base::secret;
use serde::de::DeserializeOwned;
use toml::de::{DeTable, DeValue};

/// Follows the name of an option that holds a key.
pub const KEY_AS_PATH: &str = "looks like the key itself, or the text of a certificate or a profile; pass the path of its file";

/// Why a configuration file could not be loaded.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("read configuration {path}")]
    Read { path: String, source: std::io::Error },
    /// A syntax error or an invalid value.
    #[error("{path}:{line}: {message}")]
    Form { path: String, line: usize, message: String },
    /// One message for each unknown key.
    #[error("{}", .faults.join("\n"))]
    UnknownKeys { faults: Vec<String> },
}

/// The text of a configuration file.
pub struct Source {
    /// The file name that errors show.
    pub name: String,
    pub text: String,
}

impl Source {
    /// Reads the file at `path`.
    pub fn read(path: &Path) -> Result<Source, LoadError> {
        let name = secret::hide_path(path).display().to_string();
        let bytes = match std::fs::read(path) {
            Ok(bytes) => bytes,
            Err(source) => return Err(LoadError::Read { path: name, source }),
        };
        let text = String::from_utf8_lossy(&bytes).into_owned();
        let source = Source { name, text };
        match str::from_utf8(&bytes) {
            Ok(_) => Ok(source),
            Err(error) => {
                let line = source.line_at(error.valid_up_to());
                Err(source.error(line, "TOML requires UTF-8; save the file in that encoding"))
            }
        }
    }

    /// Deserializes the file. If that fails, the error lists all keys that are not in `sections`, with suggestions.
    pub fn parse<T: DeserializeOwned>(&self, sections: &[SectionDoc]) -> Result<T, LoadError> {
        if let Some((offset, message)) = find_key_as_path(&self.text) {
            return Err(self.error(self.line_at(offset), &message));
        }
        toml::from_str(&self.text).map_err(|error| {
            let faults = self.unknown_keys(sections);
            if !faults.is_empty() {
                return LoadError::UnknownKeys { faults };
            }
            let line = self.line_at(error.span().map_or(0, |span| span.start));
            self.error(line, &error.message().replace('\n', "; "))
        })
    }

    /// Returns the line that sets an option, or `None` if the file does not set it.
    pub fn line_of(&self, section: &str, key: &str) -> Option<usize> {
        let file = DeTable::parse(&self.text).ok()?;
        let value = file.get_ref().get(section)?.get_ref().as_table()?.get(key)?;
        Some(self.line_at(value.span().start))
    }

    /// An error at a line of this file.
    pub fn error(&self, line: usize, message: &str) -> LoadError {
        LoadError::Form {
            path: self.name.clone(),
            line,
            message: without_keys(message),
        }
    }

    fn line_at(&self, offset: usize) -> usize {
        1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
    }

    fn unknown_keys(&self, sections: &[SectionDoc]) -> Vec<String> {
        let Ok(file) = DeTable::parse(&self.text) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for (name, value) in file.get_ref() {
            let Some(section) = sections.iter().find(|section| section.name == name.get_ref()) else {
                let known: Vec<_> = sections.iter().map(|section| section.name.to_owned()).collect();
                found.push((name.span().start, unknown_key("", name.get_ref(), &known)));
                continue;
            };
            let known: Vec<_> = section.options.iter().map(|option| option.key()).collect();
            for key in tables(value.get_ref()).into_iter().flat_map(DeTable::keys) {
                if !known.iter().any(|known| known == key.get_ref()) {
                    found.push((
                        key.span().start,
                        unknown_key(&format!("{}.", section.name), key.get_ref(), &known),
                    ));
                }
            }
        }
        found.sort();
        let locate = |(offset, message): (usize, String)| self.error(self.line_at(offset), &message).to_string();
        found.into_iter().map(locate).collect()
    }
}

/// Returns the offset and the error of an option that should name a file, but holds a key. Errors, logs and support bundles show
/// paths, so such a file must not load.
fn find_key_as_path(text: &str) -> Option<(usize, String)> {
    key_as_path(DeTable::parse(text).ok()?.get_ref())
}

/// Removes keys from a parser's message, which quotes a value of the wrong type.
fn without_keys(message: &str) -> String {
    Vec::from_iter(secret::redact(message).split('"').map(secret::hide)).join("\"")
}

fn key_as_path(table: &DeTable<'_>) -> Option<(usize, String)> {
    table.iter().find_map(|(name, value)| {
        let Some(text) = value.get_ref().as_str() else {
            return tables(value.get_ref()).into_iter().find_map(key_as_path);
        };
        let name = name.get_ref();
        let is_path = name.ends_with("path") || name.ends_with("file");
        let is_key = is_path && secret::is_key_text(text) && !Path::new(text).exists();
        is_key.then(|| (value.span().start, format!("{name} {KEY_AS_PATH}")))
    })
}

/// The table of a `[section]`, or the tables of a `[[section]]`.
fn tables<'a, 'i>(section: &'a DeValue<'i>) -> Vec<&'a DeTable<'i>> {
    match section {
        DeValue::Array(all) => all.iter().filter_map(|one| one.get_ref().as_table()).collect(),
        one => one.as_table().into_iter().collect(),
    }
}

/// Suggests the closest known key if at most about a third of `key` is wrong, and otherwise lists the known keys.
fn unknown_key(prefix: &str, key: &str, known: &[String]) -> String {
    let kebab = key.replace('_', "-");
    let hint = match known.iter().map(|known| (strsim::levenshtein(&kebab, known), known)).min() {
        Some((distance, closest)) if distance <= 1 + key.len() / 3 => format!("did you mean {prefix}{closest}?"),
        _ => format!("remove it, or use one of {}", known.join(", ")),
    };
    format!("unknown key {prefix}{key}; {hint}")
}

#[cfg(test)]
mod tests {
    use super::*;

    base::section! { "log",
        /// Logging.
        pub struct Log {
            /// The level.
            pub level: String = "info".into(),
        }
    }

    base::section! { "pools",
        /// A repeated section.
        pub struct Pool {
            /// A limit.
            pub size_max: u32 = 1,
        }
    }

    #[derive(Debug, Default, PartialEq, serde::Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct Config {
        log: Log,
        pools: Vec<Pool>,
    }

    fn parse(text: &str) -> Result<Config, String> {
        let source = Source {
            name: "f.toml".into(),
            text: text.into(),
        };
        source.parse(&[Log::DOC, Pool::DOC]).map_err(|error| error.to_string())
    }

    #[test]
    fn all_unknown_keys_are_reported_in_file_order() {
        let error = parse("zzzzzz = 1\n[[pools]]\n[[pools]]\nsize_max = 2\n[logs]\n[log]\nlevle = 1\n").expect_err("is invalid");
        let expected = [
            "f.toml:1: unknown key zzzzzz; remove it, or use one of log, pools",
            "f.toml:4: unknown key pools.size_max; did you mean pools.size-max?",
            "f.toml:5: unknown key logs; did you mean log?",
            "f.toml:7: unknown key log.levle; did you mean log.level?",
        ];
        assert_eq!(error, expected.join("\n"));
    }

    #[test]
    fn errors_name_the_line_without_quoting_it() {
        for text in [
            "[log]\nlevel = \"secret",
            "[log]\nlevel = [\"secret\"]",
            "[[pools]]\nsize-max = '-----BEGIN PRIVATE KEY----- secret'",
            &format!("[[pools]]\nsize-max = '{}'", "secret".repeat(11)),
            "\nlog = 3",
            "\n[log",
        ] {
            let error = parse(text).expect_err(text);
            assert!(error.starts_with("f.toml:2: ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn another_encoding_is_reported_with_its_line() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, b"[log]\n# caf\xe9\n").expect("writes");
        let error = Source::read(file.path()).err().expect("is invalid").to_string();
        assert!(
            error.ends_with(":2: TOML requires UTF-8; save the file in that encoding"),
            "{error}"
        );
    }

    #[test]
    fn a_file_saved_on_windows_loads() {
        assert_eq!(parse("\u{feff}[log]\r\nlevel = \"info\"\r\n"), Ok(Config::default()));
    }
}
