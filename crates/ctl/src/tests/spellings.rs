//! Tests that all commands follow the same conventions.

use clap::{Arg, CommandFactory};

use super::{Cli, parse};
use crate::Command;

fn must_parse(line: &str) -> Command {
    parse(line).unwrap_or_else(|error| panic!("{line}: {error}")).command
}

/// Returns all commands at any depth, each with the words that select it.
fn all_commands() -> Vec<(String, clap::Command)> {
    let (mut all, mut pending) = (Vec::new(), vec![(String::new(), Cli::command())]);
    while let Some((path, command)) = pending.pop() {
        for child in command.get_subcommands() {
            pending.push((format!("{path} {}", child.get_name()).trim().to_owned(), child.clone()));
        }
        all.push((path, command));
    }
    all
}

fn value_name(arg: &Arg) -> &str {
    let first = arg.get_value_names().and_then(|names| names.first());
    first.map_or("", |name| name.as_str())
}

#[test]
fn the_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn no_command_is_hidden() {
    for (path, command) in all_commands() {
        assert!(
            !command.is_hide_set() && !command.get_arguments().any(Arg::is_hide_set),
            "`{path}`"
        );
    }
}

#[test]
fn an_expectation_is_never_ignored() {
    for line in [
        "del --prefix p --expect a --yes",
        "put k v --expect a --ttl 1s",
        "put k v --expect a --expect-absent",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
}

#[test]
fn a_source_is_a_profile_or_an_address() {
    for command in ["data migrate", "standby follow", "standby compare", "standby switch-over"] {
        assert!(parse(command).is_err(), "{command}");
        for source in ["--from-profile f", "--from h:1", "--from-profile f --from h:1"] {
            must_parse(&format!("{command} {source}"));
        }
    }
}

#[test]
fn removal_has_one_verb() {
    for (path, command) in all_commands() {
        let verb = command.get_name().split('-').next().expect("a first part");
        let is_synonym = ["delete", "destroy", "drop", "forget", "release", "rm"].contains(&verb);
        assert!(!is_synonym, "`{path}` should use `remove`");
    }
}

#[test]
fn a_noun_lists_with_and_without_the_verb() {
    for noun in Cli::command().get_subcommands() {
        let (name, about) = (noun.get_name(), noun.get_about().expect("a description").to_string());
        // `scan` is a verb, and `backup list` needs a URL.
        if (about.starts_with("List") || noun.find_subcommand("list").is_some()) && !["scan", "backup"].contains(&name) {
            must_parse(name);
            must_parse(&format!("{name} list --json"));
            must_parse(&format!("{name} --json list"));
        }
    }
}

#[test]
fn the_flags_of_a_list_can_follow_its_verb() {
    for (line, field) in [
        ("region list --limit 5", "limit: Some(5)"),
        ("placement hot list --limit 5 --stores", "limit: 5, stores: true"),
        ("debug locks list --limit 5", "limit: 5"),
        ("debug locks --limit 5 list", "limit: 5"),
    ] {
        let parsed = format!("{:?}", must_parse(line));
        assert!(parsed.contains(field), "{line}: {parsed}");
    }
}

#[test]
fn a_verb_cannot_follow_arguments_that_it_would_ignore() {
    let is_valid = |line: &str| match must_parse(line) {
        Command::Region(region) => region.check().is_ok(),
        Command::Store(store) => store.change().is_ok(),
        other => panic!("{other:?} has no such arguments"),
    };
    for line in ["region --split-at k list", "region 7 list", "store 4 drain 5", "store 4 list"] {
        assert!(!is_valid(line), "{line}");
    }
    for line in ["region --limit 5 list", "region --key list", "store --timeout 1s drain 5"] {
        assert!(is_valid(line), "{line}");
    }
}

#[test]
fn every_range_takes_the_same_flags() {
    for (path, command) in all_commands() {
        let has = |flag: &&str| command.get_arguments().any(|arg| arg.get_long() == Some(*flag));
        let flags = Vec::from_iter(["start", "end", "prefix"].into_iter().filter(has));
        match path.as_str() {
            // A grant is for prefixes, and a region is between two stored boundaries.
            "grants add" | "grants remove" => assert_eq!(flags, ["prefix"]),
            "offline create-region" => assert_eq!(flags, ["start", "end"]),
            _ => assert!(matches!(flags.len(), 0 | 3), "`{path}` has only {flags:?}"),
        }
        assert!(
            command.get_positionals().all(|arg| value_name(arg) != "START"),
            "`{path}` should use --start"
        );
    }
}

#[test]
fn a_change_of_a_range_needs_both_bounds() {
    for line in [
        "del",
        "del --start a",
        "del --end b",
        "del a b",
        "del a --end b",
        "del a --prefix p",
    ] {
        assert!(parse(&format!("{line} --yes")).is_err(), "{line}");
    }
    for verb in ["feed enable", "feed disable"] {
        must_parse(&format!("{verb} --start a --end b"));
        for bounds in ["", "a", "--start a", "--end b"] {
            assert!(parse(&format!("{verb} {bounds}")).is_err(), "{verb} {bounds}");
        }
    }
}

#[test]
fn every_time_and_span_accepts_the_same_spellings() {
    let times = [
        "2026-12-28T14:03:07Z",
        "2026-12-28 14:03:07 +0000",
        "2026-12-28 14:03:07 UTC",
        "471457296236412928",
    ];
    for (path, command) in all_commands() {
        for arg in command.get_arguments() {
            let (id, name) = (arg.get_id().as_str(), value_name(arg));
            let is_time = id == "after" || id.ends_with("_time") || id.ends_with("_ts");
            assert_eq!(name == "TIME", is_time, "`{path}`: {id}");
            assert!(
                !["TS", "DURATION"].contains(&name),
                "`{path}`: {id} should be a TIME or a SPAN"
            );
            let accepts = |text: &str| {
                let value = Arg::new("value").value_parser(arg.get_value_parser().clone());
                clap::Command::new("x").arg(value).try_get_matches_from(["x", text]).is_ok()
            };
            let is_uniform = match name {
                "TIME" => times.into_iter().all(accepts) && !accepts("2026-12-28 14:03:07"),
                "SPAN" => ["300ms", "1h30m", "14d"].into_iter().all(accepts) && !accepts("5"),
                _ => true,
            };
            assert!(is_uniform, "`{path}`: {id}");
        }
    }
}
