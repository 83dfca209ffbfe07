//! Detects and installs system packages. Every build requires a C compiler and make; [`crate::needs`] lists the rest.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};

use crate::needs::{self, Need};
use crate::{stage, workspace};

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

/// Like [`ensure`], plus `needs`. Installs what is missing if it runs as root with apt, and otherwise fails with the command to
/// run.
pub fn ensure_with(needs: &[Need]) -> Result<()> {
    let installer = INSTALLERS.iter().find(|(program, ..)| has(program));
    let compiler = installer.map_or("gcc make", |(.., packages)| packages);
    let packages = missing(needs, compiler);
    if packages.is_empty() {
        return Ok(());
    }
    let list = packages.join(" ");
    let Some((program, line, _)) = installer else {
        bail!("install the equivalents of these Debian packages and try again: {list}");
    };
    let starts_etcd = *program == "apt-get" && packages.contains(&needs::ETCD.1) && Path::new("/run/systemd/system").exists();
    let plugins = (*program == "apt-get" && packages.contains(&needs::HEIF.1)).then_some(needs::HEIF_PLUGINS);
    if *program != "apt-get" || !is_root() {
        let mut commands = format!("sudo {line} {list}");
        commands.extend(plugins.map(|pattern| format!(" '{pattern}'")));
        if starts_etcd {
            commands += &format!(" && sudo systemctl {}", DISABLE_ETCD.join(" "));
        }
        bail!("system packages are missing (names may differ outside Debian). Run this and try again:\n\n    {commands}\n");
    }
    stage::must(&mut apt(&["update"]))?;
    stage::must(
        apt(&["install", "-y", "--no-install-recommends"])
            .args(&packages)
            .args(plugins),
    )?;
    if starts_etcd {
        stage::must(Command::new("systemctl").args(DISABLE_ETCD))?;
    }
    match missing(needs, compiler).first() {
        Some(package) => bail!("{package} is installed but not usable; check PATH"),
        None => Ok(()),
    }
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
    fn each_missing_package_is_listed_once() {
        let needs = [("sh", "dash"), ("no-such-program", "absent"), ("/no/such/file", "absent")];
        assert_eq!(missing(&needs, "build-essential"), ["absent"]);
    }
}
