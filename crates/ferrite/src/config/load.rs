//! Reads a configuration file with the shared loader, and applies the rules for the role.

use std::path::Path;

use config_file::{LoadError, Source};

use super::{Config, Role, SECTIONS};

impl Config {
    /// Reads the file at `path`. Omitted options keep their defaults, and values are not validated. `role` applies if the file
    /// does not set one.
    pub fn load(path: &Path, role: Option<Role>) -> Result<Config, LoadError> {
        Config::of(&Source::read(path)?, role)
    }

    /// Parses TOML `text`. `name` identifies the file in errors.
    pub fn parse(name: &str, text: &str, role: Option<Role>) -> Result<Config, LoadError> {
        let (name, text) = (name.to_owned(), text.to_owned());
        Config::of(&Source { name, text }, role)
    }

    fn of(source: &Source, role: Option<Role>) -> Result<Config, LoadError> {
        let mut config: Config = source.parse(&SECTIONS)?;
        match (role, source.line_of("pd", "join")) {
            _ if source.line_of("server", "role").is_some() => {}
            (Some(role), _) => config.server.role = role,
            // The default role would add a PD member, which is rarely intended when adding a store.
            (None, Some(line)) if !config.pd.join.is_empty() => {
                let message = "pd.join requires server.role or --role: use \"store\" to add a store, or \"pd\" or \"all\" to add a PD member";
                return Err(source.error(line, message));
            }
            (None, _) => {}
        }
        Ok(config)
    }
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
            "f.toml:1: unknown key zzzzzzzzz; remove it, or use one of server, pd, engine, raft, raft-log, transport, read-pool, backup, security, log"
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
    fn a_removed_key_must_be_removed_from_the_file() {
        let reported = errors("[engine]\nkind = \"lsm\"\n");
        assert!(
            reported.starts_with("f.toml:2: unknown key engine.kind; remove it, or use one of cache-size, "),
            "{reported}"
        );
    }

    #[test]
    fn every_section_rejects_unknown_keys() {
        for section in SECTIONS {
            let reported = errors(&format!("{}.zzzzzzzzz = 1", section.name));
            assert!(
                reported.contains(&format!("unknown key {}.zzzzzzzzz", section.name)),
                "{reported}"
            );
        }
    }
}
