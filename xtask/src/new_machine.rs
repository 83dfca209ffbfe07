//! `new-machine`: the README's commands in a minimal Debian.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Outcome, Report};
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
    /// The Debian release.
    #[arg(long, default_value = "bookworm")]
    release: String,
}

pub fn run(args: &Args) -> Result<bool> {
    ensure!(system::is_root(), "debootstrap requires root");
    system::ensure_with(&[("debootstrap", "debootstrap"), ("unshare", "util-linux"), crate::needs::GIT])?;
    let install = install_script(&fs::read_to_string(workspace::root().join("README.md"))?)?;
    let root = workspace::cache().join("new-machine");
    let mut report = Report::new("new-machine");
    report.stage("create the system", || create(&root, &args.release));
    if report.has_failed() {
        return Ok(report.finish());
    }
    let is_selected = |part: &str| args.only.as_deref().is_none_or(|only| only == part);
    // The installation comes first, because the tests install more packages than the README requires for it.
    if is_selected("install") {
        report.command("install and run", &mut enter(&root, &install)?);
        // The tests' time and disk space must be those of a cold run.
        stage::must(&mut enter(&root, "rm -rf target ferrite-data ~/.cargo")?)?;
    }
    if is_selected("test") {
        report.command(TEST_COMMAND, &mut enter(&root, TEST_COMMAND)?);
        let mut du = Command::new("du");
        du.args(["--summarize", "--si", "--total", "ferrite/target", "root", "usr"]);
        report.notes.push(stage::output(du.current_dir(&root))?);
    }
    if report.has_failed() {
        report.notes.push(format!("the system remains in {}", root.display()));
    } else {
        fs::remove_dir_all(&root)?;
    }
    Ok(report.finish())
}

fn create(root: &Path, release: &str) -> Result<Outcome> {
    workspace::empty_dir(root.to_owned())?;
    let mut debootstrap = Command::new("debootstrap");
    debootstrap.args(["--variant=minbase", &format!("--include={PACKAGES}"), release]);
    stage::output(debootstrap.arg(root))?;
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
    )?;
    stage::run(&mut enter(root, "update-ca-certificates")?)
}

/// Returns a command that runs `script` in the system's checkout.
fn enter(root: &Path, script: &str) -> Result<Command> {
    let toolchain = PathBuf::from(stage::output(Command::new("rustc").arg("--print=sysroot"))?.trim());
    let mut command = Command::new("unshare");
    command.args(["--mount", "--pid", "--kill-child", "bash"]);
    command.arg(workspace::root().join("xtask/src/new_machine.sh"));
    command.arg(root).arg(toolchain).arg(script).stdin(Stdio::null());
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    command.envs(std::env::vars().filter(|(name, _)| NETWORK_VARIABLES.contains(&name.to_lowercase().as_str())));
    Ok(command)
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
