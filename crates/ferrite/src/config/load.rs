//! Reads a configuration file. All unknown keys are reported together, each with its line number and a suggested correction.

use std::path::Path;

use toml::de::{DeTable, DeValue};

use super::{Config, Role, SECTIONS};

/// Why a configuration could not be read.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("read configuration {path}")]
    Read { path: String, source: std::io::Error },
    /// Invalid TOML, a value of the wrong type, or an option that requires another one.
    #[error("{path}:{line}: {message}")]
    Invalid { path: String, line: usize, message: String },
    /// Unknown keys, one message each.
    #[error("{}", .errors.join("\n"))]
    UnknownKeys { errors: Vec<String> },
}

impl Config {
    /// Reads the file at `path`. Omitted options keep their defaults, and values are not validated. `role` applies if the file
    /// does not set one.
    pub fn load(path: &Path, role: Option<Role>) -> Result<Config, LoadError> {
        Config::parse(&path.display().to_string(), &read(path)?, role)
    }

    /// Parses TOML `text`. `name` identifies the file in errors.
    pub fn parse(name: &str, text: &str, role: Option<Role>) -> Result<Config, LoadError> {
        let parse_error = |error| parse_error(name, text, &error);
        let table = DeTable::parse(text).map_err(parse_error)?;
        check_paths(name, text)?;
        let errors = unknown_keys(name, text, table.get_ref());
        if !errors.is_empty() {
            return Err(LoadError::UnknownKeys { errors });
        }
        if role.is_none()
            && let Some(at) = joins_without_role(table.get_ref())
        {
            let message =
                "pd.join requires server.role or --role: use \"store\" to add a store, or \"pd\" or \"all\" to add a PD member";
            return Err(LoadError::Invalid {
                path: name.to_owned(),
                line: line_of(text, at),
                message: message.to_owned(),
            });
        }
        let mut config: Config = toml::from_str(text).map_err(parse_error)?;
        if let Some(role) = role.filter(|_| option(table.get_ref(), "server", "role").is_none()) {
            config.server.role = role;
        }
        Ok(config)
    }
}

/// Reads a TOML file with any keys.
pub(crate) fn load_table(path: &Path) -> Result<toml::Table, LoadError> {
    let text = read(path)?;
    check_paths(&path.display().to_string(), &text)?;
    toml::from_str(&text).map_err(|error| parse_error(&path.display().to_string(), &text, &error))
}

fn read(path: &Path) -> Result<String, LoadError> {
    let name = || base::secret::hide_path(path).display().to_string();
    let bytes = std::fs::read(path).map_err(|source| LoadError::Read { path: name(), source })?;
    String::from_utf8(bytes).map_err(|error| LoadError::Invalid {
        path: name(),
        line: line_of(&String::from_utf8_lossy(error.as_bytes()), error.utf8_error().valid_up_to()),
        message: "TOML requires UTF-8; save the file in that encoding".to_owned(),
    })
}

fn check_paths(name: &str, text: &str) -> Result<(), LoadError> {
    let Some((at, message)) = config_file::find_key_as_path(text) else {
        return Ok(());
    };
    Err(LoadError::Invalid {
        path: name.to_owned(),
        line: line_of(text, at),
        message,
    })
}

fn parse_error(name: &str, text: &str, error: &toml::de::Error) -> LoadError {
    LoadError::Invalid {
        path: name.to_owned(),
        line: line_of(text, error.span().map_or(0, |span| span.start)),
        message: config_file::without_keys(error.message()).replace('\n', "; "),
    }
}

/// Returns the offset of `pd.join` if the file sets it without `server.role`. The default role would add a PD member, which is
/// rarely intended when adding a store.
fn joins_without_role(file: &DeTable<'_>) -> Option<usize> {
    let join = option(file, "pd", "join")?;
    let joins = join.get_ref().as_array().is_some_and(|addrs| !addrs.is_empty());
    (joins && option(file, "server", "role").is_none()).then(|| join.span().start)
}

fn option<'a, 'i>(file: &'a DeTable<'i>, section: &str, name: &str) -> Option<&'a toml::Spanned<toml::de::DeValue<'i>>> {
    file.get(section)?.get_ref().as_table()?.get(name)
}

fn unknown_keys(name: &str, text: &str, file: &DeTable<'_>) -> Vec<String> {
    let mut errors = Vec::new();
    let mut report = |at: usize, key: &str, known: Vec<String>| {
        let hint = nearest(key, &known).map_or_else(
            || format!("expected one of {}", known.join(", ")),
            |near| format!("did you mean {near}?"),
        );
        errors.push((at, format!("{name}:{}: unknown key {key}; {hint}", line_of(text, at))));
    };
    for (section, value) in file {
        let Some(doc) = SECTIONS.iter().find(|doc| doc.name == section.get_ref().as_ref()) else {
            report(
                section.span().start,
                section.get_ref(),
                SECTIONS.iter().map(|doc| doc.name.to_owned()).collect(),
            );
            continue;
        };
        let DeValue::Table(options) = value.get_ref() else { continue };
        let known: Vec<String> = doc
            .options
            .iter()
            .map(|option| format!("{}.{}", doc.name, option.key()))
            .collect();
        for option in options.keys() {
            let key = format!("{}.{}", doc.name, option.get_ref());
            if !known.contains(&key) {
                report(option.span().start, &key, known.clone());
            }
        }
    }
    errors.sort();
    errors.into_iter().map(|(_, line)| line).collect()
}

/// Returns the 1-based line number of the byte at `offset`.
fn line_of(text: &str, offset: usize) -> usize {
    text.as_bytes()[..offset.min(text.len())]
        .iter()
        .filter(|&&b| b == b'\n')
        .count()
        + 1
}

/// Suggests the known key with the smallest edit distance, if at most about a third of `key` differs from it.
fn nearest<'a>(key: &str, known: &'a [String]) -> Option<&'a str> {
    let plain = key.replace('_', "-");
    let (distance, best) = known
        .iter()
        .map(|candidate| (edit_distance(&plain, candidate), candidate))
        .min()?;
    (distance <= 1 + plain.len() / 3).then_some(best)
}

/// Returns the Levenshtein distance: the number of insertions, deletions and substitutions that turn `a` into `b`.
fn edit_distance(a: &str, b: &str) -> usize {
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, left) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, right) in b.bytes().enumerate() {
            let replace = diagonal + usize::from(left != right);
            diagonal = row[j + 1];
            row[j + 1] = replace.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[b.len()]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors(text: &str) -> String {
        Config::parse("f.toml", text, None)
            .expect_err("the text is invalid")
            .to_string()
    }

    #[test]
    fn all_unknown_keys_are_reported_with_suggestions() {
        let reported = errors("[raft]\nelection-tick = 7\ntick = \"1s\"\n[serve]\nx = 1\n[log]\nlevle = \"info\"\nformat_ = 1\n");
        assert_eq!(
            reported,
            "f.toml:2: unknown key raft.election-tick; did you mean raft.election-ticks?\n\
             f.toml:4: unknown key serve; did you mean server?\n\
             f.toml:7: unknown key log.levle; did you mean log.level?\n\
             f.toml:8: unknown key log.format_; did you mean log.format?"
        );
        assert_eq!(
            errors("raft.election_ticks = 9"),
            "f.toml:1: unknown key raft.election_ticks; did you mean raft.election-ticks?"
        );
        assert_eq!(
            errors("zzzzzzzzz = 9"),
            "f.toml:1: unknown key zzzzzzzzz; expected one of server, pd, engine, raft, raft-log, transport, read-pool, backup, security, log"
        );
    }

    #[test]
    fn invalid_value_is_reported_with_its_line() {
        assert_eq!(
            errors("[raft]\ntick = \"5 parsecs\"\n"),
            "f.toml:2: `5 parsecs`: expected a duration such as 100ms, 1.5s, 1h30m or 7d"
        );
        assert!(
            errors("[raft]\n\nraft-threads = \"two\"").starts_with("f.toml:3: invalid type"),
            "{}",
            errors("[raft]\n\nraft-threads = \"two\"")
        );
        assert!(errors("[raft\n").starts_with("f.toml:1: "));
        assert!(errors("raft = 3").starts_with("f.toml:1: "));
    }

    #[test]
    fn join_requires_an_explicit_role() {
        let join = "[pd]\njoin = [\"db-1:2379\"]\n";
        assert!(
            errors(join).starts_with("f.toml:2: pd.join requires server.role"),
            "{}",
            errors(join)
        );
        for good in ["pd.join = []", &format!("{join}[server]\nrole = \"all\"\n")] {
            Config::parse("f.toml", good, None).expect(good);
        }
        let reported = Config::parse("f.toml", join, Some(Role::Store)).expect("the flag sets the role");
        assert_eq!(reported.server.role, Role::Store);
    }

    #[test]
    fn edit_distance_is_correct() {
        for (a, b, distance) in [("", "abc", 3), ("kitten", "sitting", 3), ("same", "same", 0), ("ab", "ba", 2)] {
            assert_eq!(edit_distance(a, b), distance, "{a} {b}");
        }
    }
}
