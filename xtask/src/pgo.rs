//! Builds the server with profile-guided optimization (PGO): an instrumented build, training, and an optimized build.
//!
//! Each stage has its own directory under `target/pgo`, and is reused until its inputs change. Cargo decides that for the builds.
//! A training run is repeated if the instrumented binary, the benchmark or its arguments differ, or if it did not finish.

mod coverage;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};
use crate::{bench, glibc, rustc, tools, workspace};

const INSTRUMENTED: &str = "instrumented";
const OPTIMIZED: &str = "optimized";
const PROFILE: &str = "ferrite.profdata";
/// Without this, LLVM optimizes everything for size that the training ran rarely, which may be all that some user runs.
const NEVER_FOR_SIZE: &str = "-Cllvm-args=-pgso=false";

const KEY_VALUE: Workload = Workload {
    name: "key-value",
    arguments: "ycsb --rounds 1 --graceful-stop --duration 4s --settle 5s \
        --case stores=3,regions=32,size=64MiB,run=put+a+c+e \
        --case api=txn,stores=3,size=64MiB,run=a+f+c+e+f/fair+a/2pc+put/async+hot/pessimistic \
        --case api=txn,stores=3,regions=256,tls=on,encryption=on,size=64MiB,run=a+c+e+put \
        --case tls=on,encryption=on,size=512MiB,keys=uniform,run=c+e+a+uncached+c+e \
        --case api=txn,value=100B,size=32MiB,keys=uniform,run=c+e+f/pessimistic",
    required_crate: "raft_engine",
};
const REQUESTS: Workload = Workload {
    name: "requests",
    arguments: "train",
    required_crate: "raft_engine",
};
const SQL: Workload = Workload {
    name: "sql",
    arguments: "sql --rounds 1 --graceful-stop --duration 5s --table-rows 10000 --scan-rows 100000 \
        --only write-only,update-index,read-write,point-select,count,filtered-sum,group-by,top-n,q1,q6,tpcc",
    required_crate: "copr_expr",
};

struct Workload {
    name: &'static str,
    /// Arguments of `ferrite-bench`. It must not kill the servers, which write their profiles when they exit.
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
    let mut trainings = vec![
        Training::new(REQUESTS, &instrumented, None)?,
        Training::new(KEY_VALUE, &instrumented, None)?,
    ];
    if let Some(tidb) = &tidb {
        trainings.push(Training::new(SQL, &instrumented, Some(tidb))?);
    }

    step(report, "instrumented server", || {
        // The commit is left out, so that one that does not change the server repeats neither this build nor the training.
        let mut cargo = toolchain.cargo(INSTRUMENTED, &["-Cprofile-generate"])?;
        cargo.env("FERRITE_COMMIT", INSTRUMENTED);
        // The libraries have their counters before LTO, which is a third of the build and need not optimize much.
        stage::must(cargo.args(["--", "-Copt-level=1"]))
    });
    for training in &mut trainings {
        let name = format!("{} training", training.workload.name);
        step(report, &name, || training.run(&toolchain));
    }
    let merged = dir("merged");
    step(report, "coverage of the training", || {
        let profiles = Vec::from_iter(trainings.iter().map(|training| dir(training.workload.name).join(PROFILE)));
        // Rewriting an unchanged profile would make cargo compile everything again.
        tools::fill_once(&merged, &checksums(&profiles)?, |dir| toolchain.merge(&profiles, dir))?;
        coverage::check(&toolchain.show("--topn=1000000", &merged)?)
    });
    step(report, "optimized server", || {
        let flag = format!("-Cprofile-use={}", merged.join(PROFILE).display());
        let mut cargo = toolchain.cargo(OPTIMIZED, &[&flag, NEVER_FOR_SIZE])?;
        stage::must(cargo.envs(link_flags.map(|file| (glibc::LINK_FLAGS, file))))
    });
    Ok(toolchain.server(OPTIMIZED))
}

impl Training {
    fn new(workload: Workload, server: &Path, tidb: Option<&Path>) -> Result<Training> {
        let dir = dir(workload.name);
        let mut arguments: Vec<String> = workload.arguments.split(' ').map(String::from).collect();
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
        let programs = [
            toolchain.server(INSTRUMENTED),
            workspace::binary(workspace::Profile::Dev, "ferrite-bench"),
        ];
        let inputs = checksums(&programs)? + &stage::line_of(&self.command);
        tools::fill_once(&dir(self.workload.name), &inputs, |dir| {
            let raw = workspace::empty_dir(dir.join("raw"))?;
            stage::must(&mut self.command)?;
            toolchain.merge(&raw_profiles(&raw)?, dir)?;
            self.workload.check(&toolchain.show("--covered", dir)?)?;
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
        let (host, llvm) = (rustc::field("host")?, rustc::field("LLVM version")?);
        let mut profdata = rustc::components()?.join(&host).join("bin/llvm-profdata");
        if !profdata.is_file() {
            let major = llvm.split('.').next().unwrap_or(&llvm);
            profdata = tools::conda("llvm-profdata", &format!("llvm-tools={major}"))
                .context("PGO requires llvm-profdata; run `rustup component add llvm-tools`, or pass --no-pgo")?;
        }
        Ok(Toolchain { host, profdata })
    }

    /// Returns the command that builds the server in the directory `name`, with `flags` for the compiler.
    fn cargo(&self, name: &str, flags: &[&str]) -> Result<Command> {
        let mut cargo = workspace::cargo(&["rustc", "--locked", "--release"]);
        cargo.args(["--package", "ferrite-server", "--bin", "ferrite"]);
        cargo.env("CARGO_TARGET_DIR", dir(name)).envs(workspace::LTO);
        rustc::set_target(&mut cargo, &self.host, flags)?;
        Ok(cargo)
    }

    fn server(&self, name: &str) -> PathBuf {
        dir(name).join(&self.host).join("release/ferrite")
    }

    fn show(&self, flag: &str, dir: &Path) -> Result<String> {
        stage::output(Command::new(&self.profdata).args(["show", flag]).arg(dir.join(PROFILE)))
    }

    /// Leaves out the functions that never ran. LLVM would mark them as cold, but it compiles unknown ones as usual.
    fn merge(&self, profiles: &[PathBuf], dir: &Path) -> Result<()> {
        fs::create_dir_all(dir)?;
        let mut merge = Command::new(&self.profdata);
        stage::output(
            merge
                .args(["merge", "--sparse", "--output"])
                .arg(dir.join(PROFILE))
                .args(profiles),
        )
        .map(drop)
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
