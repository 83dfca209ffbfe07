//! `stress`: repeats tests beside busy loops, to find those that pass only on an idle machine or by luck.

mod changes;
mod runs;

use std::collections::BTreeSet;
use std::fs;
use std::num::NonZero;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail, ensure};

use self::runs::Runs;
use crate::packages::{self, Package};
use crate::stage::{Outcome, Report};
use crate::test::{self, binary};
use crate::{system, workspace};

/// Repeat Rust tests beside busy loops. One failure in any repeat fails the command.
///
///   cargo xtask stress                              the tests that differ from main, also in uncommitted files
///   cargo xtask stress --since HEAD~3               those of the last three commits
///   cargo xtask stress -p ferrite-client lookups    the tests whose names contain a word
///   cargo xtask stress --all                        each test of `cargo test` that takes under a second
///   cargo xtask stress --all --part 1/4 --resume    a quarter of those, from where its last run has stopped
///
/// The tests of a binary run as threads of one process, as in `cargo test`. The summary lists each
/// failed test with its count and its output, which is in target/stress.
#[derive(clap::Args)]
#[command(verbatim_doc_comment, group(clap::ArgGroup::new("selection")))]
pub struct Args {
    /// Repeat the tests whose names contain one of these.
    #[arg(group = "selection", value_name = "NAME")]
    names: Vec<String>,
    /// Repeat the tests that were added or edited since this revision [default: the merge base with main].
    #[arg(long, group = "selection", value_name = "REVISION")]
    since: Option<String>,
    /// Repeat each test that is not ignored, and that takes under a second without the busy loops.
    #[arg(long, group = "selection")]
    all: bool,
    /// Look only in these packages [default: those of `cargo test`, or those with changed tests].
    #[arg(short, long, value_name = "NAME")]
    package: Vec<String>,
    /// With --all, take only one of N parts of the tests. Several parts can run at once.
    #[arg(long, requires = "all", conflicts_with_all = ["names", "since"], value_name = "K/N", value_parser = Part::parse)]
    part: Option<Part>,
    /// With --all, keep the repeats and the failures of the last run of this part, and add the missing repeats.
    #[arg(long, requires = "all", conflicts_with_all = ["names", "since"])]
    resume: bool,
    /// How often each test runs.
    #[arg(long, default_value = "50")]
    repeats: NonZero<u64>,
    /// The number of busy loops [default: one per core].
    #[arg(long, value_name = "COUNT")]
    busy: Option<usize>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Part {
    /// From 1 to `count`.
    number: usize,
    count: usize,
}

enum Selection<'a> {
    Named(&'a [String]),
    Changed(changes::Functions),
    Quick(Part),
}

pub fn run(args: &Args) -> Result<bool> {
    let selection = match args {
        Args { all: true, part, .. } => Selection::Quick(part.unwrap_or(Part { number: 1, count: 1 })),
        Args { names, .. } if !names.is_empty() => Selection::Named(names),
        Args { since, .. } => Selection::Changed(changes::since(since.as_deref())?),
    };
    let packages = selection.packages(&args.package)?;
    let dir = workspace::target().join("stress").join(selection.dir_name());
    fs::create_dir_all(&dir).with_context(|| format!("create {}", dir.display()))?;
    let lock = fs::File::create(dir.with_extension("lock"))?;
    lock.try_lock()
        .with_context(|| format!("another run uses {}; wait until it ends", dir.display()))?;

    let (mut report, mut binaries) = (Report::new("stress"), Vec::new());
    if !packages.is_empty() {
        test::prepare(&mut report, &packages)?;
        binaries = binary::build(&packages::flags(&packages))?;
    }
    let mut selected = Vec::new();
    for binary in &binaries {
        selected.push((binary, selection.tests(binary, &mut report.notes)?));
    }
    selection.check_names(selected.iter().flat_map(|(_, tests)| tests))?;
    selected.retain(|(_, tests)| !tests.is_empty());
    if selected.is_empty() {
        ensure!(matches!(selection, Selection::Changed(_)), "the selection has no test");
        let hint = "no test was added or edited; use --since to compare with an earlier revision";
        report.notes.push(hint.into());
    }
    if !args.resume {
        workspace::empty_dir(dir.clone())?;
    }

    let (repeats, busy) = (args.repeats.get(), args.busy.unwrap_or_else(system::cores));
    let mut total = 0;
    for (binary, tests) in selected {
        let name = binary.source.strip_prefix(workspace::root())?.display().to_string();
        let mut runs = Runs::load(binary, dir.join(name.replace('/', "-")), tests)?;
        report.stage(&name, || {
            if args.all {
                runs.keep_quick(system::cores())?;
            }
            eprintln!("{} tests, {repeats} times beside {busy} busy loops", runs.len());
            beside_busy_loops(busy, || runs.repeat(repeats))?;
            Ok(if runs.failures().is_empty() {
                Outcome::Passed
            } else {
                Outcome::Failed
            })
        });
        total += runs.len();
        report.notes.extend(runs.failures());
    }
    report
        .notes
        .push(format!("{total} tests, with {repeats} repeats beside {busy} busy loops"));
    Ok(report.finish())
}

impl Selection<'_> {
    fn packages(&self, named: &[String]) -> Result<Vec<Package>> {
        let mut packages = packages::all()?;
        if let Some(name) = named
            .iter()
            .find(|name| packages.iter().all(|package| package.name != **name))
        {
            bail!("there is no package {name:?}; use a name such as ferrite-engine");
        }
        packages.retain(|package| match self {
            _ if !named.is_empty() && !named.contains(&package.name) => false,
            Selection::Changed(functions) => functions.iter().any(|(path, _)| Path::new(path).starts_with(&package.dir)),
            _ => !named.is_empty() || package.is_default,
        });
        Ok(packages)
    }

    /// A run of a few tests must not erase the results of a long one.
    fn dir_name(&self) -> String {
        match self {
            Selection::Quick(Part { number, count }) => format!("part-{number}-of-{count}"),
            _ => "selected".into(),
        }
    }

    /// Returns the selected tests of `binary`. Adds a note for each that only another command can start.
    fn tests(&self, binary: &binary::Binary, notes: &mut Vec<String>) -> Result<Vec<String>> {
        let dir = binary.dir.strip_prefix(workspace::root())?;
        let mut names = Vec::new();
        for (index, test) in binary.tests()?.into_iter().enumerate() {
            let is_selected = match self {
                Selection::Named(words) => words.iter().any(|word| test.name.contains(word)),
                Selection::Changed(functions) => {
                    let own = test.name.rsplit("::").next();
                    (functions.iter()).any(|(path, name)| Some(name.as_str()) == own && Path::new(path).starts_with(dir))
                }
                Selection::Quick(part) => test.ignored.is_none() && index % part.count + 1 == part.number,
            };
            if is_selected && test.is_regular() {
                names.push(test.name);
            } else if is_selected {
                notes.push(format!("omitted {}: {}", test.name, test.ignored.unwrap_or_default()));
            }
        }
        Ok(names)
    }

    fn check_names<'a>(&self, selected: impl Iterator<Item = &'a String>) -> Result<()> {
        let Selection::Named(words) = self else { return Ok(()) };
        let selected = BTreeSet::from_iter(selected);
        match words.iter().find(|word| !selected.iter().any(|name| name.contains(*word))) {
            Some(word) => bail!("{word:?} matches no test, or only ignored ones; for a package outside crates/, add -p"),
            None => Ok(()),
        }
    }
}

impl Part {
    fn parse(text: &str) -> Result<Part> {
        let parsed = || {
            let (number, count) = text.split_once('/')?;
            let (number, count) = (number.parse().ok()?, count.parse().ok()?);
            (1..=count).contains(&number).then_some(Part { number, count })
        };
        parsed().context("expected K/N with K from 1 to N, such as 1/4")
    }
}

/// The loops are threads, so they end with this process, however it ends.
fn beside_busy_loops<T: Send>(count: usize, body: impl FnOnce() -> T + Send) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..count {
            scope.spawn(|| {
                while !is_done.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        // On its own thread, so that a panic also stops the loops.
        let result = scope.spawn(body).join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn contradictory_arguments_are_rejected() {
        let parses = |line: &str| crate::Cli::try_parse_from(format!("xtask stress {line}").split(' ')).is_ok();
        assert!(parses("--all --part 4/4 --resume") && parses("a b -p c"));
        for line in [
            "--all --part 0/4",
            "--all --part 5/4",
            "--all --part 1",
            "--all a",
            "--resume",
            "a --resume",
            "--since main --part 1/2",
            "--repeats 0",
        ] {
            assert!(!parses(line), "{line}");
        }
    }

    #[test]
    fn each_name_must_match_a_test() {
        let (selected, words) = (["a::one".to_owned()], ["one".to_owned(), "two".to_owned()]);
        assert!(Selection::Named(&words[..1]).check_names(selected.iter()).is_ok());
        assert!(Selection::Named(&words).check_names(selected.iter()).is_err());
    }

    #[test]
    fn a_panic_ends_the_busy_loops() {
        assert!(std::panic::catch_unwind(|| beside_busy_loops(1, || panic!("for the test"))).is_err());
    }
}
