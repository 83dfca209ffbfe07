//! `ferrite-bench record`: writes result files into the benchmark page, and draws its chart.
//!
//! A generated section of the page lies between `<!-- begin NAME -->` and `<!-- end NAME -->`. A section without results is kept.

mod chart;

use std::iter::{once, repeat_n};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::compare::results::{Figure, Results, Row};
use crate::report::Table;
use crate::spread::{self, Spread};

/// The chart, relative to the page.
const CHART: &str = "../images/benchmarks.svg";
const FIGURES: [Figure; 3] = [Figure::Throughput, Figure::P99, Figure::Cpu];

#[derive(clap::Args)]
pub struct Args {
    /// Directories with result files. If several have the same workload, the last one counts.
    #[arg(default_value = "target/bench")]
    dirs: Vec<PathBuf>,
    #[arg(long, default_value = "docs/reference/benchmarks.md")]
    page: PathBuf,
}

pub fn run(args: &Args) -> Result<()> {
    let (mut sections, mut chart) = (Vec::new(), None);
    if let Some(results) = merge(args, &["ycsb.json", "sql.json"])? {
        sections.push(("comparison", comparison(&results)));
        chart = Some(chart::draw(&results));
    }
    if let Some(results) = merge(args, &["cost.json"])? {
        sections.push(("cost", cost(&results)));
    }
    if let Some(path) = existing(args, &["sustained.md"]).last() {
        sections.push(("sustained", read(path)?));
    }
    ensure!(!sections.is_empty(), "no results in {:?}: run a benchmark first", args.dirs);
    let mut page = read(&args.page)?;
    for (name, section) in &sections {
        let replaced = replace_section(&page, name, section.trim());
        page = replaced.with_context(|| format!("{} has no markers for {name}", args.page.display()))?;
    }
    if let Some(chart) = chart {
        std::fs::write(args.page.with_file_name(CHART), chart).context("write the chart")?;
    }
    std::fs::write(&args.page, page).context("write the page")?;
    let names: Vec<_> = sections.iter().map(|(name, _)| *name).collect();
    println!("recorded {} in {}", names.join(", "), args.page.display());
    Ok(())
}

fn existing(args: &Args, names: &[&str]) -> Vec<PathBuf> {
    let paths = names.iter().flat_map(|name| args.dirs.iter().map(move |dir| dir.join(name)));
    paths.filter(|path| path.exists()).collect()
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Combines result files, which must compare the same two binaries on the same machine.
fn merge(args: &Args, names: &[&str]) -> Result<Option<Results>> {
    let mut merged: Option<Results> = None;
    for path in existing(args, names) {
        let mut results: Results = serde_json::from_str(&read(&path)?).with_context(|| format!("parse {}", path.display()))?;
        ensure!(
            results.baseline() == Some(1),
            "{} has no baseline: measure with --baseline",
            path.display()
        );
        let rows = std::mem::take(&mut results.rows);
        let origin = (results.systems[..2].to_vec(), results.machine.clone());
        let all = merged.get_or_insert(results);
        ensure!(
            origin == (all.systems[..2].to_vec(), all.machine.clone()),
            "{} has other binaries or another machine than the files before it: {origin:?}",
            path.display()
        );
        for row in rows {
            all.rows.retain(|known| !known.is_same_workload(&row));
            let last_of_group = all.rows.iter().rposition(|known| known.group == row.group);
            all.rows.insert(last_of_group.map_or(all.rows.len(), |index| index + 1), row);
        }
    }
    Ok(merged)
}

fn comparison(results: &Results) -> String {
    let mut table = Table::new(&["Workload", "Throughput", "p99 latency", "Server CPU", "Per second", "CPU µs"]);
    for rows in results.rows.chunk_by(|a, b| a.group == b.group) {
        let heading = once(format!("*{}*", rows[0].group));
        table.row(heading.chain(repeat_n(String::new(), 5)).collect());
        for row in rows {
            let ratios = FIGURES.map(|figure| ratio(row, figure));
            let medians = [Figure::Throughput, Figure::Cpu].map(|figure| median(row, figure));
            table.row(once(row.name.clone()).chain(ratios).chain(medians).collect());
        }
    }
    format!(
        "{}\n\n![The ratios of the table below]({CHART})\n\n{}",
        origin(results),
        table.markdown()
    )
}

fn cost(results: &Results) -> String {
    let counts = [
        ("Allocations", Figure::Allocations),
        ("System calls", Figure::SystemCalls),
        ("Syncs", Figure::Syncs),
        ("Raft messages", Figure::RaftMessages),
        ("Thread sleeps", Figure::Sleeps),
        ("Bytes written", Figure::BytesWritten),
    ];
    let mut table = Table::new(&[&["Operation", "Instructions", "Ratio"][..], &counts.map(|(name, _)| name)].concat());
    for rows in results.rows.chunk_by(|a, b| a.group == b.group) {
        let heading = once(format!("*{}*", rows[0].group));
        table.row(heading.chain(repeat_n(String::new(), 2 + counts.len())).collect());
        for row in rows {
            let instructions = [median(row, Figure::Instructions), ratio(row, Figure::Instructions)];
            let others = counts.map(|(_, figure)| median(row, figure));
            table.row(once(row.name.clone()).chain(instructions).chain(others).collect());
        }
    }
    format!("{}\n\n{}", origin(results), table.markdown())
}

fn origin(results: &Results) -> String {
    let rounds = Spread::of(results.rows.iter().map(|row| row.rounds() as f64));
    let rounds = match rounds.map_or((0.0, 0.0), |rounds| (rounds.min, rounds.max)) {
        (min, max) if min == max => min.to_string(),
        (min, max) => format!("{min} to {max}"),
    };
    let (ours, theirs) = (&results.systems[0].1, &results.systems[1].1);
    format!(
        "Ratios are {ours} divided by {theirs}, over {rounds} rounds.\nMachine: {}.",
        results.machine
    )
}

fn ratio(row: &Row, figure: Figure) -> String {
    row.ratio(1, figure).map_or_else(String::new, |ratio| ratio.to_string())
}

fn median(row: &Row, figure: Figure) -> String {
    spread::cell(row.spread(0, figure).map(|spread| spread.median))
}

fn replace_section(page: &str, name: &str, section: &str) -> Option<String> {
    let (begin, end) = (format!("<!-- begin {name} -->"), format!("<!-- end {name} -->"));
    let (before, rest) = page.split_once(&begin)?;
    Some(format!("{before}{begin}\n{section}\n{end}{}", rest.split_once(&end)?.1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compare::results::tests::results;

    #[test]
    fn recording_keeps_other_sections_and_rejects_mixed_builds() {
        let root = tempfile::tempdir().unwrap();
        let [first, second, reference, images] = ["first", "second", "reference", "images"].map(|name| root.path().join(name));
        for dir in [&first, &second, &reference, &images] {
            std::fs::create_dir(dir).unwrap();
        }
        let args = Args {
            dirs: vec![first.clone(), second.clone()],
            page: reference.join("page.md"),
        };
        let page = "<!-- begin comparison -->\nstale\n<!-- end comparison -->\n<!-- begin cost -->\nkept\n<!-- end cost -->\n";
        std::fs::write(&args.page, page).unwrap();
        assert!(run(&args).is_err(), "no results");

        results(false, &[[9.0, 1.0]]).save(&first, "ycsb").unwrap();
        let mut later = results(false, &[[4.0, 2.0], [6.0, 2.0]]);
        later.save(&second, "ycsb").unwrap();
        run(&args).unwrap();
        let page = read(&args.page).unwrap();
        assert!(
            page.contains("| A | 2.50 (2.00–3.00) |  | 2.50 (2.00–3.00) | 5.00 | 5.00 |"),
            "{page}"
        );
        assert!(
            page.contains("kept") && !page.contains("stale") && !page.contains("9.00"),
            "{page}"
        );
        assert!(read(&images.join("benchmarks.svg")).unwrap().contains(">2.50<"));

        later.systems[0].1 = "newer".to_owned();
        later.save(&second, "ycsb").unwrap();
        assert!(run(&args).is_err(), "mixed builds");
        assert_eq!(read(&args.page).unwrap(), page);
    }

    #[test]
    fn the_page_has_every_section() {
        let page = include_str!("../../docs/reference/benchmarks.md");
        for name in ["comparison", "cost", "sustained"] {
            assert!(replace_section(page, name, "").is_some(), "{name}");
        }
    }
}
