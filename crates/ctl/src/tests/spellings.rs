//! Tests that all commands follow the same conventions, and that the released spellings keep working.

use clap::{Arg, CommandFactory};
use client::KeyRange;

use super::{Cli, parse};
use crate::Command;
use crate::text::Form;

/// Every command of release 0.3.0. Delete a line together with the spelling that it tests.
const RELEASED: &str = "\
get k
put k v --ttl 1h
del k
del-range a b --yes
del-range --prefix p --yes
cas k v --expect old
scan a
scan a b --limit 5 --reverse --keys-only
watch a b --txn --after 0 --snapshot --old-values --progress 5s --limit 1
watch --key k --after 471457296236412928
import f.csv --txn --dry-run
export f.csv --start a --end b --ttl keep
migrate --from h:1 --prefix p --txn --follow
promote --as-is --yes
status
safe-to-stop db-1 --wait 1m
upgrade status
upgrade finish --yes
backup create --to d --start a --end b --keep-history 26h
backup follow --to d --prefix p --interval 1s
backup list d
backup verify d
backup prune d --keep 14d --yes
restore --from d --to-time latest --prefix p --into-prefix q
restore --from d --to-time 2026-12-28T14:03:07Z
flashback --to-time 2026-12-28T15:03:07.250+01:00 --start a --yes
job list
job forget 1708feedff079cde --yes
job forget --lost --prefix p --yes
store 4
store drain 4
store keep 4
store remove 4 --yes
store limit all 16
scheduler list
scheduler add evict-leader 4
scheduler remove evict-leader 4
scheduler pause balance-region 10m
scheduler resume balance-region
scheduler evict-leaders 4
scheduler admit-leaders 4
scheduler balance off
scheduler location-labels zone,host
operator list
operator add transfer-leader 7 3
operator add transfer-peer 7 1 3
operator add scatter 7 --group g
operator remove 7
rule list
rule set app/five --count 5 --start a --end b --txn
rule remove app/five --yes
rule check --strict
hot --limit 5 --stores
region --limit 5 --compare
region 7 --compare
region --key list --txn
region --split-at a --split-at b
member list
member remove pd-1 --yes
member transfer-leader pd-1
keyspace list
keyspace create shop --id 7
keyspace usage
keyspace quota shop --space 10GiB --rate 5000
keyspace disable shop
keyspace enable shop
keyspace delete shop --yes
grant app write --prefix a --prefix b
revoke app --etcd-prefix /election/
grants list
grants on
grants off --yes
feed list
feed enable a b
feed enable --prefix=
feed disable a b --yes
feed ranges
gc list
gc release name --yes
compact --store 1
encryption --node h:1
encryption rotate --node h:1
unsafe-recover --lost-stores 4,5 --yes
offline regions d
offline region d 7
offline check d
offline digest d --region 7
offline compare d e
offline report d
offline unsafe-recover --lost-stores 4,5 d e
offline destroy-region d 7 --yes
offline create-region d 7 --start a --end b --yes
offline unsafe-recover-pd d --yes
offline found-pd d --yes
certificates db-1 --days 30
support-bundle --to f.tar.gz --profile-seconds 0
tso
txn
mvcc k
locks --max-ts 7 --limit 0";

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
fn released_spellings_parse() {
    for line in RELEASED.lines() {
        must_parse(line);
    }
}

#[test]
fn old_verbs_mean_remove() {
    for (old, new) in [
        ("keyspace delete shop --yes", "keyspace remove shop --yes"),
        ("job forget 17 --yes", "job remove 17 --yes"),
        ("gc release name --yes", "gc remove name --yes"),
        ("offline destroy-region d 7", "offline remove-region d 7"),
    ] {
        assert_eq!(format!("{:?}", must_parse(old)), format!("{:?}", must_parse(new)));
    }
    must_parse("grants remove app --prefix p");
}

#[test]
fn a_grouped_command_is_its_released_spelling() {
    let meaning = |line: &str| format!("{:?}", must_parse(line).ungrouped());
    for group in ["data", "placement", "security", "debug"] {
        for member in Cli::command().find_subcommand(group).unwrap().get_subcommands() {
            let is_of_member = |line: &&str| line.split(' ').next() == Some(member.get_name());
            let lines = Vec::from_iter(RELEASED.lines().filter(is_of_member));
            assert!(!lines.is_empty(), "{group} {member}");
            for line in lines {
                assert_eq!(meaning(&format!("{group} {line}")), meaning(line));
            }
        }
    }
    for flags in ["--prefix p", "--start a --end b --txn --yes"] {
        assert_eq!(meaning(&format!("del {flags}")), meaning(&format!("del-range {flags}")));
    }
    must_parse("grants add app write --prefix a");
}

#[test]
fn an_expectation_is_never_ignored() {
    for line in ["put k v --expect a", "put k v --expect-absent", "del k --expect a"] {
        must_parse(line);
        assert!(parse(&format!("{line} --txn")).is_err(), "{line}");
    }
    assert!(parse("del --prefix p --expect a --yes").is_err());
}

#[test]
fn standby_commands_keep_their_released_spellings() {
    for old in ["promote 17 --yes", "switch-over 17 --from h:1 --wait 5s --yes"] {
        let new = format!("{:?}", must_parse(&format!("standby {old}")));
        assert!(new.contains(&format!("{:?}", must_parse(old))), "{new}");
    }
    must_parse("migrate --from h:1 --all --follow --skip-grants");
    must_parse("migrate --from h:1 --all --compare");
    must_parse("backup schedule create mirror --standby-of east");
}

#[test]
fn a_source_is_a_profile_or_an_address() {
    for command in ["migrate", "standby follow", "standby compare", "standby switch-over"] {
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
        ("hot list --limit 5 --stores", "limit: 5, stores: true"),
        ("locks list --limit 5", "limit: 5"),
        ("locks --limit 5 list", "limit: 5"),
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
            "grant" | "revoke" | "grants add" | "grants remove" => assert_eq!(flags, ["prefix"]),
            "offline create-region" => assert_eq!(flags, ["start", "end"]),
            _ => assert!(matches!(flags.len(), 0 | 3), "`{path}` has only {flags:?}"),
        }
        for word in command.get_positionals().filter(|arg| value_name(arg) == "START") {
            assert!(word.is_hide_set() && flags.len() == 3, "`{path}` should use --start");
        }
    }
}

#[test]
fn bounds_are_flags_or_words() {
    let range = |line: String| match must_parse(&line) {
        Command::Scan(scan) => scan.range(Form::Plain).expect("a range"),
        Command::DelRange(deletion) => deletion.range(Form::Plain).expect("a range"),
        other => panic!("{other:?} has no range"),
    };
    for verb in ["scan", "del-range"] {
        for bounds in ["a b", "--start a --end b", "a --end b", "--prefix a"] {
            assert_eq!(range(format!("{verb} {bounds}")), KeyRange::from("a".."b"), "{verb} {bounds}");
        }
        assert_eq!(range(format!("{verb} --start a --end=")), KeyRange::from("a"..));
    }
    for verb in ["scan", "watch", "del-range", "feed enable", "feed disable"] {
        for bounds in ["--start a b", "a b --end c", "a b --prefix p", "--end b --prefix p"] {
            assert!(parse(&format!("{verb} {bounds}")).is_err(), "{verb} {bounds}");
        }
    }
    assert!(parse("watch a --key k").is_err());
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
    for verb in ["del-range", "feed enable", "feed disable"] {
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
