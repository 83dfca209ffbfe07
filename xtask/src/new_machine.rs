//! `new-machine`: the README's commands in a minimal Debian.

mod wheels;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Report};
use crate::test::docs;
use crate::{system, workspace};

/// What the README requires besides Rust, and the certificates with which rustup would have been downloaded.
const PACKAGES: &str = "gcc,libc6-dev,make,ca-certificates";
/// The files and variables with which the host reaches the package registries.
const NETWORK_FILES: [&str; 3] = ["/etc/hosts", "/etc/resolv.conf", "/usr/local/share/ca-certificates"];
const NETWORK_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "no_proxy"];
const README_SECTION: &str = "## Install, run and test";
const TEST_COMMAND: &str = "cargo xtask test";

/// Run the README's install and test commands in a minimal Debian.
///
/// Creates the system with debootstrap, and gives it only what the README requires: this Rust toolchain, a C
/// compiler and make. It gets a clone of HEAD, so uncommitted changes are not tested. Requires root, and takes
/// over an hour on two cores. The system shares the host's network, so port 2379 must be free.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Run only this part.
    #[arg(long, value_parser = ["install", "test"])]
    only: Option<String>,
    /// Instead, try the wheels in target/dist in a system that has only Python: run the README's first commands, a
    /// transaction, and a test with the fixture. This takes a few minutes, and does not use the host's ports.
    #[arg(long, conflicts_with = "only")]
    wheels: bool,
    /// The Debian release.
    #[arg(long, default_value = "bookworm")]
    release: String,
}

pub fn run(args: &Args) -> Result<bool> {
    ensure!(system::is_root(), "debootstrap requires root");
    system::ensure_with(&[("debootstrap", "debootstrap"), ("unshare", "util-linux"), crate::needs::GIT])?;
    let root = workspace::cache().join("new-machine");
    let mut report = Report::new("new-machine");
    if args.wheels {
        wheels::run(&mut report, &root, &args.release)?;
    } else {
        from_source(&mut report, &root, args)?;
    }
    if !report.has_failed() {
        fs::remove_dir_all(&root)?;
    } else if root.exists() {
        report.notes.push(format!("the system remains in {}", root.display()));
    }
    Ok(report.finish())
}

fn from_source(report: &mut Report, root: &Path, args: &Args) -> Result<()> {
    let install = install_script(&fs::read_to_string(workspace::root().join("README.md"))?)?;
    let toolchain = PathBuf::from(stage::output(Command::new("rustc").arg("--print=sysroot"))?.trim());
    let shell = |script: &str| enter(root, Some(&toolchain), script);
    report.stage("create the system", || {
        create(root, &args.release)?;
        stage::run(&mut shell("update-ca-certificates"))
    });
    if report.has_failed() {
        return Ok(());
    }
    let is_selected = |part: &str| args.only.as_deref().is_none_or(|only| only == part);
    // The installation comes first, because the tests install more packages than the README requires for it.
    if is_selected("install") {
        report.command("install and run", &mut shell(&install));
        // The tests' time and disk space must be those of a cold run.
        stage::must(&mut shell("rm -rf target ferrite-data ~/.cargo"))?;
    }
    if is_selected("test") {
        report.command(TEST_COMMAND, &mut shell(TEST_COMMAND));
        let mut du = Command::new("du");
        du.args(["--summarize", "--si", "--total", "ferrite/target", "root", "usr"]);
        report.notes.push(stage::output(du.current_dir(root))?);
    }
    Ok(())
}

/// Creates a minimal system with `packages`, which are separated by commas.
fn bootstrap(root: &Path, packages: &str, release: &str) -> Result<()> {
    workspace::empty_dir(root.to_owned())?;
    let mut debootstrap = Command::new("debootstrap");
    debootstrap.args(["--variant=minbase", &format!("--include={packages}"), release]);
    stage::output(debootstrap.arg(root)).map(drop)
}

fn create(root: &Path, release: &str) -> Result<()> {
    bootstrap(root, PACKAGES, release)?;
    for path in NETWORK_FILES.into_iter().filter(|path| Path::new(path).exists()) {
        stage::must(
            Command::new("cp")
                .args(["--recursive", "--dereference", "--parents", path])
                .arg(root),
        )?;
    }
    stage::must(
        Command::new("git")
            .args(["clone", "--quiet", "--no-hardlinks"])
            .arg(workspace::root())
            .arg(root.join("ferrite")),
    )
}

/// Returns a command that runs `script` in the system's `/ferrite`. Without a Rust toolchain, its only network is loopback.
fn enter(root: &Path, toolchain: Option<&Path>, script: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args(toolchain.is_none().then_some("--net"));
    command.args(["--mount", "--pid", "--kill-child", "bash"]);
    command.arg(workspace::root().join("xtask/src/new_machine.sh"));
    command.arg(root).arg(toolchain.unwrap_or(Path::new(""))).arg(script);
    command.stdin(Stdio::null());
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.envs(std::env::vars().filter(|(name, _)| NETWORK_VARIABLES.contains(&name.to_lowercase().as_str())));
    command
}

/// Returns the commands that precede the tests in the README's first section, with checks of their output.
fn install_script(readme: &str) -> Result<String> {
    let (_, rest) = readme
        .split_once(README_SECTION)
        .context("the README has no section on installing")?;
    let steps = docs::steps(rest.split("\n## ").next().unwrap_or(rest))?;
    let command_of = |step: &docs::Step| step.command.split(" #").next().unwrap_or_default().trim().to_owned();
    ensure!(
        steps.iter().any(|step| command_of(step) == TEST_COMMAND),
        "the README lacks `{TEST_COMMAND}`"
    );
    let mut script = String::new();
    for step in steps.iter().take_while(|step| !step.command.starts_with("cargo xtask")) {
        match &step.output[..] {
            [] => script += &format!("{}\n", step.command),
            lines => script += &format!("test \"$({})\" = '{}'\n", step.command, lines.join("\n")),
        }
    }
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_installs_starts_and_reads() {
        let script = install_script(&fs::read_to_string(workspace::root().join("README.md")).unwrap()).unwrap();
        assert!(script.starts_with("cargo install "), "{script}");
        assert!(
            script.ends_with("test \"$(ferrite ctl get greeting)\" = 'hello'\n"),
            "{script}"
        );
    }
}
