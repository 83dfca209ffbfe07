//! The two files that every artifact contains: our license, and the notices of the third-party code in it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use super::{copy, files_below};
use crate::target::Target;
use crate::{needs, stage, system, workspace};

pub const LICENSE: &str = "LICENSE";
pub const NOTICES: &str = "THIRD-PARTY-NOTICES";
/// Go publishes this directory as it is, without symbolic links.
pub const GO_MODULE: &str = "bindings/go";

/// What an artifact contains, which determines its notices.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contents {
    Server,
    /// The server and the three services.
    Services,
    /// The native library of any client.
    Client,
    /// Only our source code.
    Source,
}

impl Contents {
    /// Returns the contents of the tarball and the Debian package.
    pub fn of_archives(target: Target) -> Contents {
        if super::services(target).is_empty() {
            Contents::Server
        } else {
            Contents::Services
        }
    }

    /// Returns the notices in the checkout.
    pub fn notices(self) -> PathBuf {
        let name = match self {
            Contents::Server => "server",
            Contents::Services => "services",
            Contents::Client => "client",
            Contents::Source => "source",
        };
        workspace::root().join(format!("packaging/notices/{name}.txt"))
    }

    /// Copies both files into `dir`.
    pub fn add_licenses(self, dir: &Path) -> Result<()> {
        self.files().iter().try_for_each(|(name, from)| copy(from, &dir.join(name)))
    }

    fn files(self) -> [(&'static str, PathBuf); 2] {
        [(LICENSE, workspace::root().join(LICENSE)), (NOTICES, self.notices())]
    }

    /// Fails unless `files` include both files, with the right text.
    fn check(self, files: &[PathBuf]) -> Result<()> {
        for (name, original) in self.files() {
            let text = fs::read(&original).with_context(|| format!("read {}", original.display()))?;
            let is_copy = |file: &PathBuf| file.ends_with(name) && fs::read(file).is_ok_and(|found| found == text);
            ensure!(
                files.iter().any(is_copy),
                "it has no {name} that equals {}",
                original.display()
            );
        }
        Ok(())
    }
}

/// Unpacks every artifact in `out`, and fails unless it has both files.
pub fn check_artifacts(target: Target, out: &Path) -> Result<()> {
    system::ensure_with(&[needs::UNZIP])?;
    for artifact in files_below(out)? {
        let dir = workspace::empty_dir(workspace::target().join("dist-test"))?;
        check_artifact(target, &artifact, &dir).with_context(|| format!("reject {}", artifact.display()))?;
        fs::remove_dir_all(dir)?;
    }
    Ok(())
}

/// Fails unless the published crates and the Go module have both files.
pub fn check_sources() -> Result<()> {
    let metadata = stage::output(&mut workspace::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata)?;
    let packages = metadata["packages"].as_array().context("cargo lists no packages")?;
    // `publish = false` is an empty list of registries.
    for package in packages.iter().filter(|package| package["publish"].is_null()) {
        let manifest = Path::new(package["manifest_path"].as_str().context("a package has no manifest")?);
        let mut list = workspace::cargo(&["package", "--list", "--allow-dirty", "--manifest-path"]);
        let listed = stage::output(list.arg(manifest))?;
        let files = Vec::from_iter(listed.lines().map(|file| manifest.with_file_name(file)));
        let checked = Contents::Source.check(&files);
        checked.with_context(|| format!("reject the crate {}", package["name"]))?;
    }
    let mut module = Vec::from([LICENSE, NOTICES].map(|name| workspace::root().join(GO_MODULE).join(name)));
    module.retain(|file| !file.is_symlink());
    Contents::Source.check(&module).context("reject the Go module")
}

fn check_artifact(target: Target, artifact: &Path, empty_dir: &Path) -> Result<()> {
    let name = artifact.file_name().unwrap_or_default().to_string_lossy();
    let (program, flag, destination_flag) = match name.rsplit('.').next() {
        Some("gz" | "tgz") => ("tar", "-xzf", Some("-C")),
        Some("whl" | "jar") => ("unzip", "-q", Some("-d")),
        Some("deb") => ("dpkg-deb", "--extract", None),
        _ => bail!("its format is unknown"),
    };
    stage::output(
        Command::new(program)
            .arg(flag)
            .arg(artifact)
            .args(destination_flag)
            .arg(empty_dir),
    )?;
    let contents = match name.split(['-', '_', '.']).nth(1) {
        Some("client") => Contents::Client,
        Some("server") => Contents::Server,
        _ => Contents::of_archives(target),
    };
    contents.check(&files_below(empty_dir)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_artifact_needs_the_license_and_its_own_notices() {
        let check = |contents: Contents, omitted: &str| {
            let dir = tempfile::tempdir().unwrap();
            let (archive, unpacked) = (dir.path().join("ferrite-client-1.tgz"), dir.path().join("unpacked"));
            contents.add_licenses(&dir.path().join("package")).unwrap();
            let mut tar = Command::new("tar");
            tar.args(["--exclude", omitted, "-czf"]).arg(&archive).arg("package");
            stage::output(tar.current_dir(&dir)).unwrap();
            fs::create_dir(&unpacked).unwrap();
            check_artifact(Target::HOST, &archive, &unpacked).map_err(|error| error.to_string())
        };
        assert_eq!(check(Contents::Client, "nothing"), Ok(()));
        for (contents, omitted, missing) in [
            (Contents::Client, LICENSE, LICENSE),
            (Contents::Client, NOTICES, NOTICES),
            (Contents::Server, "nothing", NOTICES),
        ] {
            assert!(check(contents, omitted).unwrap_err().contains(&format!("no {missing} ")));
        }
    }
}
