//! Builds the Debian package from `packaging/debian`, and checks it with lintian.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{VERSION, copy, read, write};
use crate::stage::{self, Outcome};
use crate::target::Target;
use crate::{glibc, needs, repository, system, workspace};

/// Files of `packaging/debian` that are installed, and their paths. The others are control files.
const INSTALLED: [(&str, &str); 2] = [
    ("copyright", "usr/share/doc/ferrite/copyright"),
    ("lintian-overrides", "usr/share/lintian/overrides/ferrite"),
];

/// Moves `prefix` into a package tree, builds the package in `out`, and returns it.
pub fn build(target: Target, prefix: &Path, staging: &Path, out: &Path) -> Result<PathBuf> {
    let (root, packaging) = (staging.join("debian/ferrite"), workspace::root().join("packaging"));
    copy(&packaging.join("debian"), &root.join("DEBIAN"))?;
    copy(&packaging.join("config"), &root.join("etc/ferrite"))?;
    fs::rename(prefix, root.join("usr"))?;
    for (name, path) in INSTALLED {
        copy(&root.join("DEBIAN").join(name), &root.join(path))?;
        fs::remove_file(root.join("DEBIAN").join(name))?;
    }
    let zsh = root.join("usr/share/zsh");
    fs::rename(zsh.join("site-functions"), zsh.join("vendor-completions"))?;

    let in_root = |script: &str| stage::output(Command::new("sh").args(["-c", script]).current_dir(&root));
    let mut control = read(&root.join("DEBIAN/control"))?
        .replace("@VERSION@", VERSION)
        .replace("@ARCHITECTURE@", target.debian_arch())
        .replace("@KIB@", in_root("du -sk --apparent-size . | cut -f1")?.trim())
        .replace("@LIBRARIES@", &dependencies(target, &root.join("usr/bin"), staging)?);
    control.extend(repository::url()?.map(|url| format!("Homepage: {url}\n")));
    write(&root.join("DEBIAN/control"), &control)?;
    in_root("find usr -type f -exec md5sum {} + >DEBIAN/md5sums")?;
    stage::must(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(&root))?;
    let package = out.join(format!("ferrite_{VERSION}_{}.deb", target.debian_arch()));
    let mut pack = Command::new("dpkg-deb");
    stage::must(
        pack.args(["--root-owner-group", "-Zgzip", "-z6", "--build"])
            .arg(root)
            .arg(&package),
    )?;
    Ok(package)
}

/// Fails on every error and warning that `packaging/debian/lintian-overrides` does not explain.
pub fn lint(package: &Path) -> Result<Outcome> {
    if let Err(error) = system::ensure_with(&[needs::LINTIAN]) {
        return Outcome::missing(error);
    }
    let mut lintian = Command::new("lintian");
    lintian.args(["--no-cfg", "--allow-root", "--profile=debian", "--fail-on=error,warning"]);
    stage::run(lintian.arg("--tag-display-limit=0").arg(package))
}

/// Returns the Debian packages with the libraries that the programs in `bin` require.
fn dependencies(target: Target, bin: &Path, staging: &Path) -> Result<String> {
    if !target.is_host() {
        // dpkg knows only the installed architecture.
        let minor = glibc::required_minor(&bin.join("ferrite"))?;
        return Ok(format!("libc6 (>= 2.{minor}), libgcc-s1 | libgcc1"));
    }
    system::ensure_with(&[("dpkg-shlibdeps", "dpkg-dev")])?;
    // dpkg-shlibdeps runs only in a directory that looks like a source package.
    write(&staging.join("debian/control"), "Source: ferrite\n")?;
    let binaries = workspace::programs().map(|program| bin.join(program));
    let libraries = stage::output(Command::new("dpkg-shlibdeps").arg("-O").args(binaries).current_dir(staging))?;
    Ok(libraries.trim().trim_start_matches("shlibs:Depends=").to_owned())
}
