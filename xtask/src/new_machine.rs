//! `new-machine`: the README's commands in a minimal Debian.

mod wheels;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use crate::stage::{self, Report};
use crate::test::docs;
use crate::{needs, system, workspace};

/// What the README requires besides Rust, and the certificates with which rustup would have been downloaded.
const PACKAGES: &str = "gcc,libc6-dev,make,ca-certificates";
/// The files and variables with which the host reaches the package registries.
const NETWORK_FILES: [&str; 3] = ["/etc/hosts", "/etc/resolv.conf", "/usr/local/share/ca-certificates"];
const NETWORK_VARIABLES: [&str; 3] = ["http_proxy", "https_proxy", "no_proxy"];
const README_SECTION: &str = "## Run and test";
const RUN_COMMAND: &str = "cargo run -- server";
const TEST_COMMAND: &str = "cargo test";
const INSTALL_COMMAND: &str = "cargo install --locked --path crates/ferrite";
const REST_COMMAND: &str = "cargo xtask test";
/// An account without privileges.
const USER: &str = "user";

/// Run and time the README's commands in a minimal Debian.
///
/// Creates the system with debootstrap, and gives it only what the README requires: this Rust toolchain, a C
/// compiler and make. It gets a clone of HEAD, so uncommitted changes are not tested. After cargo's downloads,
/// the commands run without root and without a network. Only `cargo xtask test` has both, to install its tools.
/// Requires root, and takes over an hour on two cores.
#[derive(clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Args {
    /// Run only `cargo run` and `cargo test`, only `cargo install`, or only `cargo xtask test`.
    #[arg(long, value_parser = ["test", "install", "rest"])]
    only: Option<String>,
    /// Keep the system even if everything passes.
    #[arg(long)]
    keep: bool,
    /// Instead, try the wheels in target/dist in a system that has only Python: run the README's first commands, a
    /// transaction, and a test with the fixture. This takes a few minutes.
    #[arg(long, conflicts_with = "only")]
    wheels: bool,
    /// The Debian release.
    #[arg(long, default_value = "bookworm")]
    release: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Network {
    Host,
    Loopback,
}

pub fn run(args: &Args) -> Result<bool> {
    ensure!(system::is_root(), "debootstrap requires root");
    system::ensure_with(&[needs::NETWORK, &[("debootstrap", "debootstrap"), needs::GIT]].concat())?;
    let root = workspace::cache().join("new-machine");
    let mut report = Report::new("new-machine");
    if args.wheels {
        wheels::run(&mut report, &root, &args.release)?;
    } else {
        from_source(&mut report, &root, args)?;
    }
    if !report.has_failed() && !args.keep {
        fs::remove_dir_all(&root)?;
    } else if root.exists() {
        report.notes.push(format!("the system remains in {}", root.display()));
    }
    Ok(report.finish())
}

fn from_source(report: &mut Report, root: &Path, args: &Args) -> Result<()> {
    let (with_cargo, installed) = (first_steps("cargo run --")?, first_steps("ferrite")?);
    let toolchain = PathBuf::from(stage::output(Command::new("rustc").arg("--print=sysroot"))?.trim());
    let shell = |user, network, script: &str| enter(root, Some(&toolchain), user, network, script);
    let offline = |script: &str| shell(USER, Network::Loopback, script);
    report.stage("create the system", || {
        create(root, &args.release)?;
        let setup = format!("update-ca-certificates; useradd --create-home {USER}; chown --recursive {USER}: .");
        stage::must(&mut shell("root", Network::Host, &setup))?;
        stage::run(&mut shell(USER, Network::Host, "cargo fetch --locked --quiet"))
    });
    if report.has_failed() {
        return Ok(());
    }
    let is_selected = |part: &str| args.only.as_deref().is_none_or(|only| only == part);
    if is_selected("test") {
        report.command(RUN_COMMAND, &mut offline(&with_cargo));
        report.command(TEST_COMMAND, &mut offline(TEST_COMMAND));
        report
            .notes
            .push(stage::output(&mut offline("du --summarize --si --total . ~"))?);
    }
    if is_selected("install") {
        let script = format!("{INSTALL_COMMAND} --offline\nrm -rf ferrite-data\n{installed}");
        report.command("cargo install", &mut offline(&script));
    }
    // This comes last, because it installs more packages than the README requires.
    if is_selected("rest") {
        report.command("install the other toolchains", &mut install_toolchains(root));
        let script = format!("chown --recursive root: .; CARGO_HOME=~{USER}/.cargo {REST_COMMAND}");
        report.command(REST_COMMAND, &mut shell("root", Network::Host, &script));
    }
    Ok(())
}

/// Creates a minimal system with `packages`, which are separated by commas.
pub fn bootstrap(root: &Path, packages: &str, release: &str) -> Result<()> {
    workspace::empty_dir(root.to_owned())?;
    let mut debootstrap = Command::new("debootstrap");
    debootstrap.args(["--variant=minbase", &format!("--include={packages}"), release]);
    stage::output(debootstrap.arg(root)).map(drop)
}

/// Returns the command that adds the toolchains which are newer than Debian's. Its further arguments select some of them.
fn install_toolchains(root: &Path) -> Command {
    let mut command = Command::new(workspace::root().join(".ci/toolchains"));
    command.arg(root);
    command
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

/// Returns a command that runs `script` in the system's `/ferrite`.
fn enter(root: &Path, toolchain: Option<&Path>, user: &str, network: Network, script: &str) -> Command {
    let mut command = Command::new("unshare");
    command.args((network == Network::Loopback).then_some("--net"));
    command.args(["--mount", "--pid", "--kill-child", "bash"]);
    command.arg(workspace::root().join("xtask/src/new_machine.sh"));
    command.arg(root).arg(toolchain.unwrap_or(Path::new(""))).args([user, script]);
    command.stdin(Stdio::null());
    command
        .env_clear()
        .env("PATH", "/usr/local/toolchains/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command.envs(std::env::vars().filter(|(name, _)| NETWORK_VARIABLES.contains(&name.to_lowercase().as_str())));
    command
}

/// Returns a script that starts the server, and checks the output of the README's first example. `program` runs `ferrite`.
fn first_steps(program: &str) -> Result<String> {
    let readme = fs::read_to_string(workspace::root().join("README.md"))?;
    for command in [RUN_COMMAND, TEST_COMMAND, INSTALL_COMMAND, REST_COMMAND] {
        ensure!(readme.contains(command), "the README lacks `{command}`");
    }
    let (_, rest) = readme
        .split_once(README_SECTION)
        .context("the README lacks its first section")?;
    let mut script = format!("{program} server &\n");
    script += "until (: </dev/tcp/127.0.0.1/2379) 2>/dev/null; do kill -0 $!; sleep 1; done\n";
    for step in docs::steps(rest.split("\n## ").next().unwrap_or(rest))? {
        if let Some((_, arguments)) = step.command.split_once(" -- ctl ") {
            let expected = step.output.join("\n");
            script += &format!("output=$({program} ctl {arguments})\ntest \"$output\" = '{expected}'\n");
        }
    }
    Ok(script)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_readme_starts_a_server_and_reads_from_it() {
        let script = first_steps("cargo run --").unwrap();
        assert!(script.starts_with(RUN_COMMAND), "{script}");
        assert!(
            script.ends_with("ctl get greeting)\ntest \"$output\" = 'hello'\n"),
            "{script}"
        );
    }
}
