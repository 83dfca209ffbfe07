//! `ferrite-bench record`: writes the figures of one build into the benchmark page.
//!
//! That build is the first system of each result file. Baselines and controls are ignored. A generated section of the page is
//! between `<!-- begin NAME -->` and `<!-- end NAME -->`. A section without results is kept.

mod sections;
mod units;

use std::iter::{once, repeat_n};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use self::sections::{ENCRYPTION, SECTIONS, Section};
use crate::compare::results::{Figure, Results, Row};
use crate::report::Table;

const SUSTAINED: &str = "sustained";

#[derive(clap::Args)]
pub struct Args {
    /// Directories with result files of one build. If several have the same workload, the last one counts.
    #[arg(default_value = "target/bench")]
    dirs: Vec<PathBuf>,
    #[arg(long, default_value = "docs/reference/benchmarks.md")]
    page: PathBuf,
}

/// The build and the machine of the first result file. All others must match it.
#[derive(Default)]
struct Build(Option<(String, String)>);

/// A workload and the heading under which it appears.
struct Line {
    heading: String,
    row: Row,
}

pub fn run(args: &Args) -> Result<()> {
    let (mut texts, mut build) = (Vec::new(), Build::default());
    for section in &SECTIONS {
        let lines = collect(args, section, &mut build)?;
        if !lines.is_empty() {
            texts.push((section.name, format!("{}\n{}", table(section, &lines), build.caption(&lines))));
        }
    }
    if let Some(path) = existing(args, "sustained.md").last() {
        let text = sustained(&read(path)?, &mut build);
        texts.push((SUSTAINED, text.with_context(|| path.display().to_string())?));
    }
    ensure!(!texts.is_empty(), "no results in {:?}: run a benchmark first", args.dirs);
    let mut page = read(&args.page)?;
    for (name, text) in &texts {
        let replaced = replace_section(&page, name, text.trim());
        page = replaced.with_context(|| format!("{} has no markers for {name}", args.page.display()))?;
    }
    std::fs::write(&args.page, page).context("write the page")?;
    let names: Vec<_> = texts.iter().map(|(name, _)| *name).collect();
    println!("recorded {} in {}", names.join(", "), args.page.display());
    Ok(())
}

fn existing(args: &Args, file: &str) -> Vec<PathBuf> {
    let paths = args.dirs.iter().map(|dir| dir.join(file));
    paths.filter(|path| path.exists()).collect()
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Returns the workloads of a section from all directories. Those with the same heading are adjacent.
fn collect(args: &Args, section: &Section, build: &mut Build) -> Result<Vec<Line>> {
    let mut lines: Vec<Line> = Vec::new();
    for path in existing(args, section.file) {
        let results: Results = serde_json::from_str(&read(&path)?).with_context(|| format!("parse {}", path.display()))?;
        let (_, version) = results.systems.first().context("a result file has no system")?;
        let checked = build.check(version, &results.machine);
        checked.with_context(|| path.display().to_string())?;
        let method = if results.is_sliced { "; in slices" } else { "" };
        for row in results.rows {
            let has_figures = section.figures.iter().any(|figure| !cell(section, &row, *figure).is_empty());
            if has_figures && (section.selects)(&row) {
                let heading = format!("*{}{method}*", row.group);
                lines.retain(|line| !line.row.is_same_workload(&row));
                let last = lines.iter().rposition(|line| line.heading == heading);
                lines.insert(last.map_or(lines.len(), |index| index + 1), Line { heading, row });
            }
        }
    }
    Ok(lines)
}

fn table(section: &Section, lines: &[Line]) -> String {
    let is_measured = |figure: &Figure| lines.iter().any(|line| !cell(section, &line.row, *figure).is_empty());
    let figures: Vec<Figure> = section.figures.iter().copied().filter(is_measured).collect();
    let columns: Vec<&str> = once("workload").chain(figures.iter().copied().map(units::header)).collect();
    let mut table = Table::new(&columns);
    for group in lines.chunk_by(|a, b| a.heading == b.heading) {
        let heading = once(group[0].heading.clone());
        table.row(heading.chain(repeat_n(String::new(), figures.len())).collect());
        for line in group {
            let cells = figures.iter().map(|figure| cell(section, &line.row, *figure));
            table.row(once(line.row.name.clone()).chain(cells).collect());
        }
    }
    table.markdown()
}

/// Returns the build's median. For encryption, returns the ratio to the second system, which is the same build without a key.
fn cell(section: &Section, row: &Row, figure: Figure) -> String {
    if section.file == ENCRYPTION {
        return row.ratio(1, figure).map_or_else(String::new, |ratio| ratio.to_string());
    }
    row.spread(0, figure)
        .map_or_else(String::new, |spread| units::cell(figure, spread.median))
}

/// Removes other builds from the summary of `sustained`, whose first row is the measured build. RocksDB's row stays.
fn sustained(summary: &str, build: &mut Build) -> Result<String> {
    let own = summary.lines().nth(2).and_then(|row| row.split('|').nth(1));
    let machine = summary.lines().last().and_then(|caption| caption.split_once("; "));
    let (version, (_, machine)) = own.zip(machine).context("expected a table and its caption")?;
    build.check(version.trim(), machine.trim_end_matches('.'))?;
    let lines = summary.lines().enumerate();
    let kept = lines.filter(|(index, line)| *index <= 2 || !line.starts_with("| Ferrite "));
    let with_commas = |line: &str| Vec::from_iter(line.split(" | ").map(units::with_commas)).join(" | ");
    Ok(kept.map(|(_, line)| with_commas(line)).collect::<Vec<_>>().join("\n"))
}

fn replace_section(page: &str, name: &str, text: &str) -> Option<String> {
    let (begin, end) = (format!("<!-- begin {name} -->"), format!("<!-- end {name} -->"));
    let (before, rest) = page.split_once(&begin)?;
    Some(format!("{before}{begin}\n{text}\n{end}{}", rest.split_once(&end)?.1))
}

impl Build {
    fn check(&mut self, version: &str, machine: &str) -> Result<()> {
        let found = (version.to_owned(), machine.to_owned());
        let expected = self.0.get_or_insert_with(|| found.clone());
        ensure!(
            found == *expected,
            "the build and the machine are {found:?}, but other result files have {expected:?}: record one build"
        );
        Ok(())
    }

    /// Each table has its own caption, because the others can remain from an earlier run.
    fn caption(&self, lines: &[Line]) -> String {
        let (version, machine) = self.0.as_ref().expect("the lines are from a checked file");
        let counts = || lines.iter().map(|line| line.row.rounds());
        let rounds = match (counts().min().unwrap_or(0), counts().max().unwrap_or(0)) {
            (1, 1) => "one round".to_owned(),
            (min, max) if min == max => format!("{min} rounds"),
            (min, max) => format!("{min} to {max} rounds"),
        };
        format!("{version}, {rounds}; {machine}.")
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::compare::results::tests::results;

    const PAGE: &str = include_str!("../../docs/reference/benchmarks.md");

    fn names() -> Vec<&'static str> {
        SECTIONS.iter().map(|section| section.name).chain([SUSTAINED]).collect()
    }

    /// Returns two empty directories for results, and a page in which every section says `stale`.
    fn prepare() -> (TempDir, Args) {
        let root = tempfile::tempdir().unwrap();
        let args = Args {
            dirs: vec![root.path().join("first"), root.path().join("second")],
            page: root.path().join("page.md"),
        };
        args.dirs.iter().for_each(|dir| std::fs::create_dir(dir).unwrap());
        let mut page = String::new();
        for name in names() {
            page += &format!("<!-- begin {name} -->\nstale\n<!-- end {name} -->\n");
        }
        std::fs::write(&args.page, page).unwrap();
        (root, args)
    }

    fn recorded(args: &Args, name: &str) -> String {
        let page = read(&args.page).unwrap();
        let (_, rest) = page.split_once(&format!("<!-- begin {name} -->\n")).unwrap();
        rest.split_once("\n<!-- end").unwrap().0.to_owned()
    }

    #[test]
    fn the_last_medians_of_one_build_are_recorded() {
        let (_root, args) = prepare();
        assert!(run(&args).is_err(), "no results");

        let mut alone = results(false, &[[9.0, 1.0]]);
        alone.systems.truncate(1);
        alone.save(&args.dirs[0], "ycsb").unwrap();
        let mut sliced = results(false, &[[4.0, 2.0], [6.0, 2.0]]);
        sliced.is_sliced = true;
        sliced.save(&args.dirs[1], "ycsb").unwrap();
        run(&args).unwrap();
        let expected = "| workload | per second | CPU |\n|---|---:|---:|\n| *raw; in slices* |  |  |\n| A | 5.00 | 5.00 µs |\n\n\
                        new, 2 rounds; a machine.";
        assert_eq!(recorded(&args, "key-value"), expected);
        assert_eq!(recorded(&args, "cost"), "stale");

        sliced.systems[0].1 = "newer".to_owned();
        sliced.save(&args.dirs[1], "sql").unwrap();
        assert!(run(&args).is_err(), "mixed builds");
        assert_eq!(recorded(&args, "sql"), "stale");
    }

    #[test]
    fn encryption_is_recorded_as_a_ratio() {
        let (_root, args) = prepare();
        let measured = results(true, &[[4.0, 2.0], [6.0, 2.0]]);
        measured.save(&args.dirs[0], "ycsb-encryption").unwrap();
        run(&args).unwrap();
        assert!(recorded(&args, "encryption").contains("| A | 2.50 (2.00–3.00) |\n"));
    }

    #[test]
    fn sustained_writes_are_recorded_without_the_baseline() {
        let summary = "| System |\n|---|\n| Ferrite new |\n| Ferrite old |\n| RocksDB 7 |\n\n1GiB of data; 2 cores; Linux.\n";
        let mut build = Build::default();
        let text = sustained(summary, &mut build).unwrap();
        assert_eq!(text, summary.replace("| Ferrite old |\n", "").trim());
        let counted = sustained(&summary.replace("new |", "new | 15270 | 20.5 |"), &mut build).unwrap();
        assert!(counted.contains("| 15,270 | 20.5 |"));
        assert!(build.check("Ferrite new", "2 cores; Linux").is_ok());
        assert!(sustained(&summary.replace("new", "newer"), &mut build).is_err());
    }

    #[test]
    fn each_workload_is_in_the_sections_of_its_subject() {
        let sections = |group: &str, name: &str| -> Vec<&'static str> {
            let row = Row::new(group, name, &[]);
            let of_ycsb = SECTIONS.iter().filter(|section| section.file == "ycsb.json");
            let selecting = of_ycsb.filter(|section| (section.selects)(&row));
            selecting.map(|section| section.name).collect()
        };
        let small = "Raw, 1MiB of 1KiB values, Zipfian, 1 store";
        let large = "Raw, 2GiB of 1KiB values, uniform, 1 store";
        assert_eq!(sections("Raw, 100MiB of 1KiB values, Zipfian, 3 stores", "A"), ["key-value"]);
        assert_eq!(sections(large, "Load"), ["uniform"]);
        assert_eq!(sections(large, "Footprint, overwritten"), ["footprint"]);
        assert_eq!(sections(small, "Footprint"), ["start"]);
        assert_eq!(sections(small, "Head, compacted"), ["queue"]);
        assert_eq!(sections(large, "Idle, per second"), ["idle"]);
        assert_eq!(sections(&format!("{large}, 1000 regions"), "Put"), ["regions", "cores"]);
        assert_eq!(sections(&format!("{large}, 1000 regions"), "C"), ["regions"]);
        assert!(sections(&small.replace("1 store", "3 stores"), "Footprint").is_empty());
        assert!(sections(small, "Load").is_empty());
    }

    #[test]
    fn every_marker_of_the_page_names_a_section() {
        for rest in PAGE.split("<!-- begin ").skip(1) {
            let name = rest.split(' ').next().unwrap();
            assert!(names().contains(&name) && replace_section(PAGE, name, "").is_some(), "{name}");
        }
    }
}
