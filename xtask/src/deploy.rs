//! `deploy`: the deployment guide, and what happens to its cluster later.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use crate::stage::Report;
use crate::test::docs;
use crate::{dist, new_machine, system, workspace};

const PAGES: [&str; 2] = ["docs/operate/deploy.md", "tests/manual/lifecycle.md"];
const SYSTEMD_PAGE: &str = "tests/manual/units.md";

/// Follow the deployment guide, and then renew, grow and repair its cluster under load.
///
/// Each machine is a network namespace. FERRITE_DOCS_BINARIES names a directory of binaries to use instead of the debug build.
#[derive(clap::Args)]
pub struct Args {
    /// Boot each machine as a minimal Debian with systemd-nspawn, install the Debian package, and also reboot. Requires root.
    #[arg(long)]
    systemd: bool,
    /// The Debian release. Its glibc must be at least as new as this machine's.
    #[arg(long, default_value = "bookworm", requires = "systemd")]
    release: String,
}

pub fn run(args: &Args) -> Result<bool> {
    let mut pages = Vec::from(PAGES.map(str::to_owned));
    if args.systemd {
        ensure!(system::is_root(), "debootstrap and systemd-nspawn require root");
        system::ensure_with(&[("debootstrap", "debootstrap"), ("systemd-nspawn", "systemd-container")])?;
        pages.push(SYSTEMD_PAGE.to_owned());
    }
    let mut report = Report::new("deploy");
    docs::run_joined(&mut report, &pages, &|binaries| {
        args.systemd.then(|| image(binaries, &args.release)).transpose()
    })?;
    Ok(report.finish())
}

/// Returns the directory that tests/manual/containers.sh boots. Its system is reused, because no container writes to it.
fn image(binaries: &Path, release: &str) -> Result<PathBuf> {
    let image = workspace::target().join(format!("debian-{release}"));
    let (root, unfinished) = (image.join("root"), image.join("unfinished"));
    if !root.exists() {
        new_machine::bootstrap(&unfinished, "systemd,ca-certificates", release)?;
        fs::rename(unfinished, root)?;
    }
    fs::rename(dist::debian_of(binaries, &image)?, image.join("ferrite.deb"))?;
    Ok(image)
}
