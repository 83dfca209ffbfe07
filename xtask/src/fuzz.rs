//! `fuzz`: runs the targets in `fuzz/` with coverage guidance, on the project's stable compiler.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::stage::{self, Outcome, Report};
use crate::{needs, system, workspace};

/// Run coverage-guided fuzzers on stable Rust.
///
///   cargo xtask fuzz                            list the targets
///   cargo xtask fuzz cache_proxy --seconds 300  run every target with this prefix
///
/// Seeds are in fuzz/seeds/TARGET, the corpus grows in fuzz/corpus/TARGET, and failing inputs are
/// saved in fuzz/artifacts/TARGET. On nightly Rust, `cargo fuzz` adds AddressSanitizer.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Prefixes of target or service names.
    targets: Vec<String>,
    /// Run every target.
    #[arg(long, conflicts_with_all = ["targets", "input"])]
    all: bool,
    /// How long each target runs.
    #[arg(long, default_value_t = 60)]
    seconds: u32,
    /// The maximum input size.
    #[arg(long, default_value_t = 4096)]
    bytes: u32,
    /// Replay this input instead of fuzzing.
    #[arg(long)]
    input: Option<PathBuf>,
}

/// Instruments edges and comparisons for libFuzzer. Assertions and overflow checks stay on, because they detect the bugs.
const FLAGS: &[&str] = &[
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
    "-Cforce-frame-pointers=yes",
    "-Ccodegen-units=1",
    "-Cdebug-assertions=on",
    "-Coverflow-checks=on",
    "--cfg=fuzzing",
];

/// A target with the feature that builds it.
struct Target {
    name: String,
    feature: String,
}

pub fn run(args: &Args) -> Result<bool> {
    let all = targets(&fs::read_to_string(workspace::root().join("fuzz/Cargo.toml"))?);
    if args.targets.is_empty() && !args.all {
        all.iter()
            .for_each(|target| println!("{:28} {}", target.name, target.feature));
        return Ok(true);
    }
    let is_selected = |target: &&Target| {
        let feature = target.feature.replace('-', "_");
        args.all
            || args
                .targets
                .iter()
                .any(|word| target.name.starts_with(word) || feature.starts_with(word))
    };
    let selected: Vec<&Target> = all.iter().filter(is_selected).collect();
    if selected.is_empty() {
        bail!(
            "no target begins with {}: `cargo xtask fuzz` lists them",
            args.targets.join(" or ")
        );
    }
    system::ensure_with(&prerequisites(&selected))?;
    let mut report = Report::new("fuzz");
    report.stage("build", || build(&selected));
    if !report.has_failed() {
        for target in selected {
            report.stage(&target.name, || fuzz(args, target));
        }
    }
    Ok(report.finish())
}

/// libFuzzer is written in C++, and a feature has the name of its package.
fn prerequisites(selected: &[&Target]) -> Vec<needs::Need> {
    let of_package = |target: &&Target| needs::of_build(&format!("ferrite-{}", target.feature));
    selected.iter().flat_map(of_package).copied().chain([needs::CXX]).collect()
}

/// Parses the targets' names and features from their manifest.
fn targets(manifest: &str) -> Vec<Target> {
    let value = |part: &str, name: &str| {
        let line = part
            .lines()
            .find_map(|line| line.strip_prefix(name)?.trim_start().strip_prefix('='))?;
        Some(line.trim().trim_matches(['[', ']', '"']).to_owned())
    };
    let parts = manifest.split("[[bin]]").skip(1);
    parts
        .filter_map(|part| {
            Some(Target {
                name: value(part, "name")?,
                feature: value(part, "required-features")?,
            })
        })
        .collect()
}

/// Returns this machine's target triple. Passing it explicitly keeps the fuzzing flags away from build scripts and macros.
fn host() -> Result<String> {
    let output = Command::new("rustc").arg("-vV").output().context("start rustc")?;
    let text = String::from_utf8(output.stdout).context("read what rustc says")?;
    let host = text.lines().find_map(|line| line.strip_prefix("host: "));
    Ok(host.context("rustc did not print its host")?.to_owned())
}

fn build(selected: &[&Target]) -> Result<Outcome> {
    let folder = workspace::root().join("fuzz");
    // Start from the workspace's dependency versions.
    if !folder.join("Cargo.lock").exists() {
        fs::copy(workspace::root().join("Cargo.lock"), folder.join("Cargo.lock"))?;
    }
    let mut features: Vec<&str> = selected.iter().map(|target| target.feature.as_str()).collect();
    features.dedup();
    let mut command = workspace::cargo(&[
        "build",
        "--release",
        "--no-default-features",
        "--features",
        &features.join(","),
    ]);
    command.current_dir(&folder).env("RUSTFLAGS", FLAGS.join(" "));
    command.args(["--target", &host()?]).env("CARGO_TARGET_DIR", target_dir());
    for target in selected {
        command.args(["--bin", &target.name]);
    }
    stage::run(&mut command)
}

fn target_dir() -> PathBuf {
    workspace::target().join("fuzz")
}

fn fuzz(args: &Args, target: &Target) -> Result<Outcome> {
    let folder = workspace::root().join("fuzz");
    let [corpus, artifacts] = ["corpus", "artifacts"].map(|part| folder.join(part).join(&target.name));
    for made in [&corpus, &artifacts] {
        fs::create_dir_all(made).with_context(|| format!("make {}", made.display()))?;
    }
    let mut command = Command::new(target_dir().join(host()?).join("release").join(&target.name));
    command.current_dir(&folder);
    if let Some(input) = &args.input {
        command.arg(fs::canonicalize(input).with_context(|| format!("find {}", input.display()))?);
        return stage::run(&mut command);
    }
    command.arg(&corpus);
    let seeds = folder.join("seeds").join(&target.name);
    if seeds.is_dir() {
        command.arg(&seeds);
    }
    let slash = |path: &Path| format!("-artifact_prefix={}/", path.display());
    command.args([
        format!("-max_total_time={}", args.seconds),
        format!("-max_len={}", args.bytes),
        slash(&artifacts),
        // An input that hangs or uses too much memory is also a bug.
        "-timeout=10".into(),
        "-rss_limit_mb=2048".into(),
        "-print_final_stats=1".into(),
        "-use_value_profile=1".into(),
    ]);
    stage::run(&mut command)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_targets_of_thumbnails_require_an_assembler() {
        for target in targets(include_str!("../../fuzz/Cargo.toml")) {
            let programs = Vec::from_iter(prerequisites(&[&target]).into_iter().map(|(program, _)| program));
            assert!(programs.contains(&"c++"), "{}", target.name);
            assert_eq!(
                programs.contains(&"nasm"),
                target.name.starts_with("thumbnails"),
                "{}",
                target.name
            );
        }
    }

    #[test]
    fn every_target_has_a_file_and_a_feature() {
        let manifest = fs::read_to_string(workspace::root().join("fuzz/Cargo.toml")).expect("reads");
        let mut found: Vec<String> = targets(&manifest).into_iter().map(|target| target.name).collect();
        let files = fs::read_dir(workspace::root().join("fuzz/fuzz_targets")).expect("is there");
        let mut expected: Vec<String> = files
            .map(|file| {
                file.expect("a file")
                    .path()
                    .file_stem()
                    .expect("a name")
                    .to_string_lossy()
                    .into_owned()
            })
            .collect();
        found.sort();
        expected.sort();
        assert_eq!(found, expected);
    }
}
