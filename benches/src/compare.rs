//! What the benchmarks that compare systems share: their options, clusters, load generator and results.

pub mod cluster;
pub mod generator;
pub mod results;
pub mod security;
pub mod slices;

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, anyhow, ensure};
use tokio::process::Command;

use self::cluster::{Cluster, Setup};
use self::security::Access;
use crate::report::Origin;

/// The name of the system that goals refer to.
pub const BASELINE: &str = "baseline";
/// The name of the second copy of the baseline.
pub const CONTROL: &str = "control";
const THIS_BUILD: &str = "this build";
const EXTERNAL: &str = "external";
/// The systems that are measured only for comparison, and have no goals.
pub const REFERENCES: [&str; 3] = [BASELINE, CONTROL, EXTERNAL];
const DEFAULT_BINARY: &str = "target/release/ferrite";

#[derive(clap::Args)]
#[group(id = "systems")]
pub struct Args {
    /// The `ferrite` binary to measure [default: target/release/ferrite, unless there is a --build].
    #[arg(long, env = "FERRITE_BIN")]
    ferrite: Option<PathBuf>,
    /// Measure this `ferrite` binary under this name. Repeatable.
    #[arg(long = "build", value_name = "NAME=PATH", value_parser = parse_build)]
    builds: Vec<(String, PathBuf)>,
    /// Also measure this older `ferrite` binary. The goals assume release 0.4.0, and those of `disk` 0.5.0.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// Directory for all data, on a real disk. The data is removed afterwards.
    #[arg(long, default_value = "target")]
    pub dir: PathBuf,
    /// Directory for the result files.
    #[arg(long, default_value = "target/bench")]
    pub out: PathBuf,
}

/// A cluster that the benchmark does not start.
#[derive(clap::Args)]
pub struct External {
    /// Also measure the running cluster with this PD address. The benchmark writes to it, so it must hold no other data.
    #[arg(long)]
    pd: Option<String>,
    /// The IDs of that cluster's processes on this machine, separated by commas. Its CPU time is measured only if they are given.
    #[arg(long, requires = "pd", value_delimiter = ',')]
    pids: Vec<u32>,
    /// Measure only that cluster.
    #[arg(long, requires = "pd", conflicts_with_all = ["baseline", "builds"])]
    only_pd: bool,
}

#[derive(Clone)]
pub struct System {
    pub name: String,
    pub version: String,
    source: Source,
    access: Access,
    is_encrypted: bool,
}

#[derive(Clone)]
enum Source {
    Binary { path: PathBuf },
    Running { pd: String, pids: Vec<u32> },
}

impl Args {
    /// Creates the directories, and describes the machine.
    pub fn prepare(&self) -> Result<String> {
        Ok(prepare(&self.dir, &self.out)?.machine())
    }

    /// Returns the systems to measure.
    pub async fn systems(&self, external: Option<&External>) -> Result<Vec<System>> {
        let is_only_external = external.is_some_and(|external| external.only_pd);
        let mut systems = Vec::new();
        for (name, path) in if is_only_external { Vec::new() } else { self.binaries()? } {
            let version = version(&path).await?;
            let source = Source::Binary { path };
            let access = Access::Plaintext;
            systems.push(System {
                name,
                version,
                source,
                access,
                is_encrypted: false,
            });
        }
        if let Some(External { pd: Some(pd), pids, .. }) = external {
            systems.push(System {
                name: EXTERNAL.to_owned(),
                version: "a running cluster".to_owned(),
                access: Access::Plaintext,
                is_encrypted: false,
                source: Source::Running {
                    pd: pd.clone(),
                    pids: pids.clone(),
                },
            });
        }
        Ok(systems)
    }

    /// Returns this build with and without grants. Both use TLS, which grants require.
    pub async fn systems_with_and_without_grants(&self) -> Result<Vec<System>> {
        self.variants([("with grants", Access::Grants, false), ("TLS only", Access::Tls, false)])
            .await
    }

    /// Returns this build with and without encryption at rest. The latter is the baseline of the goals.
    pub async fn systems_with_and_without_encryption(&self) -> Result<Vec<System>> {
        self.variants([("encrypted", Access::Plaintext, true), (BASELINE, Access::Plaintext, false)])
            .await
    }

    async fn variants(&self, variants: [(&'static str, Access, bool); 2]) -> Result<Vec<System>> {
        let path = self.ferrite.clone().unwrap_or_else(|| DEFAULT_BINARY.into());
        let version = version(&path).await?;
        let system = |(name, access, is_encrypted): (&str, Access, bool)| System {
            name: name.to_owned(),
            version: version.clone(),
            source: Source::Binary { path: path.clone() },
            access,
            is_encrypted,
        };
        Ok(variants.map(system).into())
    }

    /// Returns the name and the path of each binary. The baseline is the second.
    fn binaries(&self) -> Result<Vec<(String, PathBuf)>> {
        let named = |name: &str, path: Option<PathBuf>| Some((name.to_owned(), path?));
        let default = self.builds.is_empty().then(|| DEFAULT_BINARY.into());
        let mut binaries = Vec::from_iter(named(THIS_BUILD, self.ferrite.clone().or(default)));
        for (name, path) in &self.builds {
            ensure!(
                binaries.iter().all(|(known, _)| known != name),
                "--build {name}: the name is repeated"
            );
            binaries.push((name.clone(), path.clone()));
        }
        if let Some(baseline) = named(BASELINE, self.baseline.clone()) {
            binaries.insert(1, baseline);
        }
        Ok(binaries)
    }
}

impl System {
    pub fn is_external(&self) -> bool {
        matches!(self.source, Source::Running { .. })
    }

    /// Starts an empty cluster with its data under `parent`, or connects to the running one.
    pub async fn start(&self, setup: &Setup, parent: &Path) -> Result<Cluster> {
        let setup = &Setup {
            access: self.access.max(setup.access),
            is_encrypted: self.is_encrypted || setup.is_encrypted,
            ..setup.clone()
        };
        let cluster = match &self.source {
            Source::Binary { path } => Cluster::start(path, setup, parent).await,
            Source::Running { .. } if setup.memory_limit.is_some() => {
                Err(anyhow!("cannot limit the memory of a running cluster"))
            }
            Source::Running { pd, pids } => Cluster::connect(pd, pids).await,
        };
        cluster.with_context(|| format!("start {}", self.name))
    }
}

/// Creates the directories for the data and the results, and checks that a sync of the data reaches a disk.
pub fn prepare(data: &Path, out: &Path) -> Result<Origin> {
    for dir in [data, out] {
        std::fs::create_dir_all(dir).with_context(|| format!("create {}", dir.display()))?;
    }
    let origin = Origin::of(data);
    ensure!(
        origin.file_system != "tmpfs",
        "{} is in memory: pass a directory on a disk to --dir",
        data.display()
    );
    Ok(origin)
}

/// Writes the result files `NAME.json` and `NAME.md`.
pub fn save(out: &Path, name: &str, json: &str, markdown: &str) -> Result<()> {
    for (extension, contents) in [("json", json), ("md", markdown)] {
        let path = out.join(name).with_extension(extension);
        std::fs::write(&path, contents).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}

/// The name is also that of a directory, and of a column in a CSV file.
fn parse_build(text: &str) -> Result<(String, PathBuf)> {
    let (name, path) = text.split_once('=').context("expected NAME=PATH")?;
    let is_plain = name.starts_with(char::is_alphanumeric) && name.chars().all(|c| c.is_alphanumeric() || "+-._".contains(c));
    ensure!(is_plain, "expected a name of letters, digits and `+-._`");
    ensure!(!REFERENCES.contains(&name), "the name {name} is reserved");
    Ok((name.to_owned(), path.into()))
}

/// Names a build by its commit, which `--version` prints in parentheses. Builds between releases share a version number.
async fn version(binary: &Path) -> Result<String> {
    let line = output(Command::new(binary).arg("--version")).await?;
    let commit = line.split(['(', ')']).nth(1).unwrap_or(line.trim());
    Ok(format!("Ferrite {commit}"))
}

/// Runs a program, and returns its standard output. If it fails, the error has the end of what it printed.
pub async fn output(command: &mut Command) -> Result<String> {
    let program = Path::new(command.as_std().get_program()).display().to_string();
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.with_context(|| format!("run {program}"))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    let lines: Vec<_> = stdout.lines().chain(stderr.lines()).collect();
    let end = lines[lines.len().saturating_sub(20)..].join("\n");
    ensure!(output.status.success(), "{program} failed ({}):\n{end}", output.status);
    Ok(stdout)
}

/// Runs a benchmark until it ends or is interrupted. Dropping it stops its processes and removes their data.
pub fn run<T>(benchmark: impl Future<Output = Result<T>>) -> Result<T> {
    use tokio::signal::unix::{SignalKind, signal};
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        tokio::select! {
            biased;
            _ = interrupt.recv() => anyhow::bail!("interrupted"),
            _ = terminate.recv() => anyhow::bail!("terminated"),
            done = benchmark => done,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn named_builds_replace_the_default_binary() {
        let names = |builds: &[&str]| -> Result<Vec<String>> {
            let args = Args {
                ferrite: None,
                builds: builds.iter().map(|build| parse_build(build)).collect::<Result<_>>()?,
                baseline: Some("old".into()),
                dir: PathBuf::new(),
                out: PathBuf::new(),
            };
            Ok(args.binaries()?.into_iter().map(|(name, _)| name).collect())
        };
        assert_eq!(names(&[]).unwrap(), [THIS_BUILD, BASELINE]);
        assert_eq!(names(&["lto=a", "pgo=b"]).unwrap(), ["lto", BASELINE, "pgo"]);
        for invalid in [&["lto"][..], &["control=a"], &["../x=a"], &["lto=a", "lto=b"]] {
            assert!(names(invalid).is_err(), "{invalid:?}");
        }
    }
}
