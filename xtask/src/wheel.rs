//! Packs files that cargo has built into a Python wheel.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use crate::dist::licenses::{Contents, LICENSE, NOTICES};
use crate::target::Target;
use crate::{glibc, repository, stage, tools, workspace};

const VERSION: &str = env!("CARGO_PKG_VERSION");

pub struct Wheel {
    /// With underscores, as in file names.
    pub name: &'static str,
    /// Lines of `METADATA` besides the name, the version and the license.
    pub metadata: &'static str,
    /// The path of its description in the checkout.
    pub readme: &'static str,
    pub contents: Contents,
    /// The Python and ABI tags.
    pub python: &'static str,
    /// The contents of `entry_points.txt`.
    pub entry_points: &'static str,
}

impl Wheel {
    /// Returns the directory in `tree` whose files pip installs as programs.
    pub fn scripts(&self, tree: &Path) -> PathBuf {
        tree.join(format!("{}-{VERSION}.data/scripts", self.name))
    }

    /// Packs `tree` into the directory `to`, and returns the wheel. Its platform is the oldest on which `binary` runs.
    pub fn pack(&self, tree: &Path, binary: &Path, target: Target, to: &Path) -> Result<PathBuf> {
        let Wheel { name, metadata, .. } = self;
        let tag = format!(
            "{}-manylinux_2_{}_{}",
            self.python,
            glibc::required_minor(binary)?,
            target.arch()
        );
        let info = workspace::empty_dir(tree.join(format!("{name}-{VERSION}.dist-info")))?;
        let project = name.replace('_', "-");
        let mut headers = format!(
            "Metadata-Version: 2.4\nName: {project}\nVersion: {VERSION}\nLicense-Expression: Apache-2.0\n\
             License-File: {LICENSE}\nLicense-File: {NOTICES}\nDescription-Content-Type: text/markdown\n{metadata}"
        );
        headers.extend(repository::url()?.map(|url| format!("Project-URL: Repository, {url}\n")));
        let readme = fs::read_to_string(workspace::root().join(self.readme))?;
        fs::write(info.join("METADATA"), format!("{headers}\n{readme}"))?;
        fs::write(
            info.join("WHEEL"),
            format!("Wheel-Version: 1.0\nGenerator: xtask\nRoot-Is-Purelib: false\nTag: {tag}\n"),
        )?;
        fs::write(info.join("entry_points.txt"), self.entry_points)?;
        self.contents.add_licenses(&info.join("licenses"))?;
        let mut wheel = Command::new(tools::python("wheel", tools::WHEEL)?.join("wheel"));
        stage::must(wheel.arg("pack").arg(tree).arg("--dest-dir").arg(to))?;
        Ok(to.join(format!("{name}-{VERSION}-{tag}.whl")))
    }
}

/// Creates a virtual environment in `dir` with only `wheels`, and returns its `bin` directory.
pub fn install(wheels: &[PathBuf], dir: &Path) -> Result<PathBuf> {
    stage::must(Command::new("python3").args(["-m", "venv"]).arg(dir))?;
    let mut pip = Command::new(dir.join("bin/pip"));
    pip.args(["install", "--quiet", "--no-index", "--disable-pip-version-check"]);
    stage::must(pip.args(wheels))?;
    Ok(dir.join("bin"))
}
