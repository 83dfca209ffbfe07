//! Detects and installs system packages. Every build requires a C compiler and make; [`crate::needs`] lists the rest.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;

use anyhow::{Context, Result, bail, ensure};

use crate::needs::{self, Need};
use crate::stage::{self, Outcome};
use crate::workspace;

/// For each family of distributions: the program that identifies it, its install command, and its packages for a C compiler and
/// make.
const INSTALLERS: &[(&str, &str, &str)] = &[
    ("apt-get", "apt-get install -y", "build-essential"),
    ("dnf", "dnf install -y", "gcc gcc-c++ make"),
    ("yum", "yum install -y", "gcc gcc-c++ make"),
    ("apk", "apk add", "build-base"),
    ("pacman", "pacman -S --noconfirm", "base-devel"),
    ("zypper", "zypper install -y", "gcc gcc-c++ make"),
];
/// Debian starts etcd on installation, on the port that Ferrite's PD uses by default.
const DISABLE_ETCD: [&str; 3] = ["disable", "--now", "etcd"];

/// Ensures that a C compiler and make are installed.
pub fn ensure() -> Result<()> {
    ensure_with(&[])
}

/// Like [`ensure()`], plus `needs` in their [minimum versions](needs::MINIMUM_VERSIONS). Installs what is missing if it runs as
/// root with apt. Otherwise the error has the command to run.
pub fn ensure_with(needs: &[Need]) -> Result<()> {
    let installer = INSTALLERS.iter().find(|(program, ..)| has(program));
    let compiler = installer.map_or("gcc make", |(.., packages)| packages);
    let mut packages = missing(needs, compiler);
    if !packages.is_empty() && has("apt-get") && is_root() {
        install(&packages)?;
        packages = missing(needs, compiler);
        ensure!(packages.is_empty(), "apt could not install {}", packages.join(", "));
    }
    if packages.is_empty() {
        return needs.iter().try_for_each(|(program, _)| check_version(program));
    }
    let list = packages.join(" ");
    match installer {
        Some(("apt-get", line, _)) => {
            let mut commands = format!("sudo {line} {list}");
            commands.extend(plugins(&packages).map(|pattern| format!(" '{pattern}'")));
            if starts_etcd(&packages) {
                commands += &format!(" && sudo systemctl {}", DISABLE_ETCD.join(" "));
            }
            bail!("system packages are missing; run: {commands}")
        }
        Some((_, line, _)) => bail!("system packages are missing; with Debian's names, run: sudo {line} {list}"),
        None => bail!("install the equivalents of these Debian packages: {list}"),
    }
}

/// Installs as many of `packages` as apt can. Each is attempted once per process.
fn install(packages: &[&'static str]) -> Result<()> {
    static ATTEMPTED: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());
    let mut attempted = ATTEMPTED.lock().expect("no installation panics");
    let packages: Vec<&str> = packages.iter().copied().filter(|package| attempted.insert(package)).collect();
    if packages.is_empty() {
        return Ok(());
    }
    // One unreachable source fails the update, although the others may have every package.
    stage::run(&mut apt(&["update"]))?;
    let install = |packages: &[&str]| {
        let mut command = apt(&["install", "-y", "--no-install-recommends"]);
        stage::run(command.args(packages).args(plugins(packages)))
    };
    // apt installs nothing if this distribution lacks one of the packages.
    if install(&packages)? == Outcome::Failed && packages.len() > 1 {
        for package in &packages {
            install(&[package])?;
        }
    }
    if starts_etcd(&packages) && has(needs::ETCD.0) {
        stage::must(Command::new("systemctl").args(DISABLE_ETCD))?;
    }
    Ok(())
}

fn starts_etcd(packages: &[&str]) -> bool {
    packages.contains(&needs::ETCD.1) && Path::new("/run/systemd/system").exists()
}

fn plugins(packages: &[&str]) -> Option<&'static str> {
    packages.contains(&needs::HEIF.1).then_some(needs::HEIF_PLUGINS)
}

fn check_version(program: &str) -> Result<()> {
    let Some((_, flag, minimum)) = needs::MINIMUM_VERSIONS.iter().find(|(name, ..)| *name == program) else {
        return Ok(());
    };
    let printed = stage::output(Command::new(program).arg(flag))?;
    let first_line = printed.lines().next().unwrap_or_default();
    ensure!(
        version_in(first_line) >= version_in(minimum),
        "{program} {minimum} or later is required, but the one on PATH reports \"{first_line}\""
    );
    Ok(())
}

/// Returns the components of the first version number in `text`.
pub fn version_in(text: &str) -> Vec<u32> {
    let from_digit = text.trim_start_matches(|c: char| !c.is_ascii_digit());
    let number = from_digit.split(|c: char| !c.is_ascii_digit() && c != '.').next();
    number
        .unwrap_or_default()
        .split('.')
        .map_while(|part| part.parse().ok())
        .collect()
}

/// Returns the packages to install, including `compiler` if C programs cannot be built.
fn missing(needs: &[Need], compiler: &'static str) -> Vec<&'static str> {
    let is_met = |need: Need| match need {
        needs::VENV => stage::output(Command::new("python3").args(["-c", "import ensurepip"])).is_ok(),
        (program, _) => has(program),
    };
    let mut packages: Vec<&str> = needs.iter().filter(|need| !is_met(**need)).map(|need| need.1).collect();
    if !compiles() || !has("make") {
        packages.push(compiler);
    }
    packages.sort_unstable();
    packages.dedup();
    packages
}

/// Whether the process may install packages and mount file systems.
pub fn is_root() -> bool {
    Command::new("id")
        .arg("-u")
        .output()
        .is_ok_and(|output| output.stdout.trim_ascii() == b"0")
}

/// Returns whether `program` is on `PATH`, or in a system directory that an ordinary user's `PATH` may lack.
pub fn has(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let system = ["/usr/sbin", "/usr/local/sbin", "/sbin"].map(PathBuf::from);
    let mut dirs = std::env::split_paths(&path).chain(system);
    dirs.any(|dir| dir.join(program).is_file())
}

pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Builds a real program, because a compiler is often installed without headers or a linker.
fn compiles() -> bool {
    let dir = workspace::target().join("xtask-probe");
    let probe = || -> Result<bool> {
        std::fs::create_dir_all(&dir)?;
        let source = dir.join("probe.c");
        std::fs::write(&source, "#include <stdio.h>\nint main(void) { return puts(\"ok\") < 0; }\n")?;
        cc(&source, &dir.join("probe"))
    };
    probe().unwrap_or(false)
}

fn cc(source: &Path, program: &Path) -> Result<bool> {
    let compiler = std::env::var_os("CC").unwrap_or_else(|| "cc".into());
    let status = Command::new(compiler)
        .arg(source)
        .arg("-o")
        .arg(program)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status();
    Ok(status.context("start cc")?.success())
}

fn apt(arguments: &[&str]) -> Command {
    let mut command = Command::new("apt-get");
    command
        .args(["-o", "DPkg::Lock::Timeout=300"])
        .args(arguments)
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_on_the_path_alone() {
        assert!(has("cargo"));
        assert!(!has("no-such-program-anywhere"));
    }

    #[test]
    fn versions_are_compared_by_number() {
        assert_eq!(version_in("NASM version 2.16.01 compiled on Jan 1 2023"), [2, 16, 1]);
        assert_eq!(version_in("javac 21-ea"), [21]);
        assert!(version_in("v18.20.4") >= version_in("18.18"));
        assert!(version_in("v18.9.0") < version_in("18.18"));
        assert!(version_in("unknown") < version_in("1"));
    }

    #[test]
    fn each_missing_package_is_listed_once() {
        let needs = [("sh", "dash"), ("no-such-program", "absent"), ("/no/such/file", "absent")];
        assert_eq!(missing(&needs, "build-essential"), ["absent"]);
    }
}
