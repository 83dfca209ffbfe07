//! Builds the server with profile-guided optimization (PGO): an instrumented build, training, and an optimized build.
//!
//! Each stage has its own directory under `target/pgo`, and is reused until its inputs change. Cargo decides that for the builds.
//! A training run is repeated if the instrumented binary or its arguments differ, or if it did not finish.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};
use crate::{bench, glibc, tools, workspace};

const INSTRUMENTED: &str = "instrumented";
const OPTIMIZED: &str = "optimized";
const PROFILE: &str = "ferrite.profdata";
const WITHOUT_TIDB: &str =
    "TIDB_SERVER is not set, so the coprocessor is optimized for size, and SQL may be slower than without PGO";

const KEY_VALUE: Workload = Workload {
    name: "key-value",
    arguments: "ycsb --duration 4s --settle 5s \
        --case stores=3,regions=32,size=64MiB,run=put+a+c+e \
        --case api=txn,stores=3,size=64MiB,run=a+f+c+e+f/fair+a/2pc+put/async \
        --case api=txn,value=100B,size=32MiB,keys=uniform,run=c+e+f/pessimistic",
    required_crate: "raft_engine",
};
const SQL: Workload = Workload {
    name: "sql",
    arguments: "sql --duration 5s --table-rows 10000 --scan-rows 100000 \
        --only write-only,update-index,read-write,point-select,count,filtered-sum,group-by,top-n,q1,q6,tpcc",
    required_crate: "copr_expr",
};

struct Workload {
    name: &'static str,
    /// Arguments of `ferrite-bench`.
    arguments: &'static str,
    /// A crate that runs only in a server. `ferrite --version` writes a profile too, which must not pass for training.
    required_crate: &'static str,
}

struct Training {
    workload: Workload,
    command: Command,
}

struct Toolchain {
    host: String,
    profdata: PathBuf,
}

/// Adds the stages to `report`, and returns the path of the optimized server, which is current unless a stage has failed.
/// It is linked with `link_flags`, from [`glibc::link_flags`].
pub fn build(report: &mut Report, link_flags: Option<&Path>) -> Result<PathBuf> {
    // The tools are installed first, so that a missing one does not waste a build.
    let tidb = workspace::file_from_env("TIDB_SERVER")?;
    let toolchain = Toolchain::find()?;
    let instrumented = toolchain.server(INSTRUMENTED);
    let mut trainings = vec![Training::new(KEY_VALUE, &instrumented, None)?];
    match &tidb {
        Some(tidb) => trainings.push(Training::new(SQL, &instrumented, Some(tidb))?),
        None => {
            eprintln!("warning: {WITHOUT_TIDB}");
            report.stage("sql training", || Ok(Outcome::Skipped(WITHOUT_TIDB.into())));
        }
    }

    step(report, "instrumented server", || {
        // The commit is left out, so that one that does not change the server repeats neither this build nor the training.
        let mut cargo = toolchain.cargo(INSTRUMENTED, "-Cprofile-generate");
        cargo.env("FERRITE_COMMIT", INSTRUMENTED);
        // The libraries have their counters before LTO, which is a third of the build and need not optimize much.
        stage::must(cargo.args(["--", "-Copt-level=1"]))
    });
    for training in &mut trainings {
        let name = format!("{} training", training.workload.name);
        step(report, &name, || training.run(&toolchain));
    }
    step(report, "optimized server", || {
        let profiles = Vec::from_iter(trainings.iter().map(|training| dir(training.workload.name).join(PROFILE)));
        // Rewriting an unchanged profile would make cargo compile everything again.
        let merged = dir("merged");
        tools::fill_once(&merged, &checksums(&profiles)?, |dir| toolchain.merge(&profiles, dir))?;
        let flag = format!("-Cprofile-use={}", merged.join(PROFILE).display());
        let mut cargo = toolchain.cargo(OPTIMIZED, &flag);
        stage::must(cargo.envs(link_flags.map(|file| (glibc::LINK_FLAGS, file))))
    });
    Ok(toolchain.server(OPTIMIZED))
}

impl Training {
    fn new(workload: Workload, server: &Path, tidb: Option<&Path>) -> Result<Training> {
        let dir = dir(workload.name);
        // A process writes its profile when it exits, which SIGKILL prevents.
        let words = workload.arguments.split(' ').chain(["--rounds", "1", "--graceful-stop"]);
        let mut arguments: Vec<String> = words.map(String::from).collect();
        let paths = [
            ("--ferrite", Some(server)),
            ("--out", Some(dir.as_path())),
            ("--tidb-server", tidb),
        ];
        for (flag, path) in paths {
            if let Some(path) = path {
                arguments.extend([flag.to_owned(), path.display().to_string()]);
            }
        }
        let mut command = bench::command(&arguments)?;
        command.env("LLVM_PROFILE_FILE", dir.join("raw/%p.profraw"));
        Ok(Training { workload, command })
    }

    /// Leaves a verified profile in the workload's directory.
    fn run(&mut self, toolchain: &Toolchain) -> Result<()> {
        let inputs = checksums(&[toolchain.server(INSTRUMENTED)])? + &stage::line_of(&self.command);
        tools::fill_once(&dir(self.workload.name), &inputs, |dir| {
            let raw = workspace::empty_dir(dir.join("raw"))?;
            stage::must(&mut self.command)?;
            toolchain.merge(&raw_profiles(&raw)?, dir)?;
            let mut show = Command::new(&toolchain.profdata);
            let executed = stage::output(show.args(["show", "--covered"]).arg(dir.join(PROFILE)))?;
            self.workload.check(&executed)?;
            Ok(fs::remove_dir_all(raw)?)
        })
    }
}

impl Workload {
    /// Fails unless the names of the `executed` functions show that a server has contributed to the profile.
    fn check(&self, executed: &str) -> Result<()> {
        let (name, required) = (self.name, self.required_crate);
        ensure!(
            executed.contains(required),
            "the {name} profile has no counts for {required}; check that the servers inherit LLVM_PROFILE_FILE"
        );
        Ok(())
    }
}

impl Toolchain {
    /// Uses the `llvm-profdata` of rustup's component, or else installs that of rustc's LLVM release, whose format must match.
    fn find() -> Result<Toolchain> {
        let rustc = |argument| stage::output(Command::new("rustc").arg(argument).current_dir(workspace::root()));
        let version = rustc("-vV")?;
        let field = |name: &str| {
            let value = version.lines().find_map(|line| line.strip_prefix(name));
            value.with_context(|| format!("`rustc -vV` does not print `{name}`"))
        };
        let (host, llvm) = (field("host: ")?.to_owned(), field("LLVM version: ")?);
        let mut profdata = Path::new(rustc("--print=sysroot")?.trim()).join(format!("lib/rustlib/{host}/bin/llvm-profdata"));
        if !profdata.is_file() {
            let major = llvm.split('.').next().unwrap_or(llvm);
            profdata = tools::conda("llvm-profdata", &format!("llvm-tools={major}"))
                .context("PGO requires llvm-profdata; run `rustup component add llvm-tools`, or pass --no-pgo")?;
        }
        Ok(Toolchain { host, profdata })
    }

    /// Returns the command that builds the server in the directory `name`, with `flag` added to the user's `RUSTFLAGS`.
    fn cargo(&self, name: &str, flag: &str) -> Command {
        let inherited = env::var("RUSTFLAGS").unwrap_or_default();
        let flags: Vec<&str> = inherited.split_whitespace().chain([flag]).collect();
        let mut cargo = workspace::cargo(&["rustc", "--locked", "--release"]);
        cargo.args(["--package", "ferrite-server", "--bin", "ferrite"]);
        // Naming the target keeps the flags away from build scripts and macros. The encoded form allows spaces in a path.
        cargo.args(["--target", &self.host]).env("CARGO_TARGET_DIR", dir(name));
        cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f")).envs(workspace::LTO);
        cargo
    }

    fn server(&self, name: &str) -> PathBuf {
        dir(name).join(&self.host).join("release/ferrite")
    }

    fn merge(&self, profiles: &[PathBuf], dir: &Path) -> Result<()> {
        fs::create_dir_all(dir)?;
        let mut merge = Command::new(&self.profdata);
        stage::output(merge.args(["merge", "--output"]).arg(dir.join(PROFILE)).args(profiles)).map(drop)
    }
}

/// Runs a stage unless an earlier one has failed.
fn step(report: &mut Report, name: &str, body: impl FnOnce() -> Result<()>) {
    if !report.has_failed() {
        report.stage(name, || body().map(|()| Outcome::Passed));
    }
}

fn dir(name: &str) -> PathBuf {
    workspace::target().join("pgo").join(name)
}

fn checksums(files: &[PathBuf]) -> Result<String> {
    stage::output(Command::new("sha256sum").args(files))
}

/// Lists the profiles in `dir`. A process creates its file when it starts, so an empty one means that it was killed.
fn raw_profiles(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut profiles = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        ensure!(
            path.metadata()?.len() > 0,
            "{} is empty: a server did not exit normally, or the disk is full",
            path.display()
        );
        profiles.push(path);
    }
    ensure!(!profiles.is_empty(), "the training wrote no profile to {}", dir.display());
    Ok(profiles)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_or_empty_profile_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(raw_profiles(dir.path()).is_err());
        fs::write(dir.path().join("1.profraw"), "counts").unwrap();
        assert_eq!(raw_profiles(dir.path()).unwrap().len(), 1);
        fs::write(dir.path().join("2.profraw"), "").unwrap();
        assert!(raw_profiles(dir.path()).is_err());
    }

    #[test]
    fn a_profile_without_the_workload_is_an_error() {
        let command_line = "_ZN6server3cli4main17h0E\n";
        let store = "_ZN11raft_engine6engine5write17h0E\n";
        assert!(KEY_VALUE.check(command_line).is_err());
        assert!(KEY_VALUE.check(store).is_ok());
        assert!(SQL.check(store).is_err());
    }

    #[test]
    fn no_stage_runs_after_a_failure() {
        let mut report = Report::new("dist");
        step(&mut report, "training", || anyhow::bail!("no profile"));
        step(&mut report, "optimized server", || unreachable!("the training has failed"));
        assert!(!report.finish());
    }
}
