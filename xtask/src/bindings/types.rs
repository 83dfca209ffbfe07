//! Type checks of the Python and Node packages.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::languages;
use crate::stage;
use crate::workspace::{self, Profile};

/// Returns a `node_modules` directory with TypeScript and Node's types, in the versions of the package's lock file.
pub fn node() -> Result<PathBuf> {
    let (from, folder) = (workspace::root().join("bindings/node"), workspace::cache().join("tools/node"));
    let is_fresh = |file: &str| -> bool {
        let read = |dir: &Path| std::fs::read(dir.join(file)).ok();
        read(&folder).is_some() && read(&folder) == read(&from)
    };
    let modules = folder.join("node_modules");
    if !is_fresh("package-lock.json") || !modules.join(".bin/tsc").exists() {
        std::fs::create_dir_all(&folder).with_context(|| format!("make {}", folder.display()))?;
        languages::copy(&from.join("package.json"), &folder.join("package.json"))?;
        languages::copy(&from.join("package-lock.json"), &folder.join("package-lock.json"))?;
        let mut install = Command::new("npm");
        install.args(["ci", "--no-audit", "--no-fund", "--loglevel", "error"]);
        stage::must(install.current_dir(&folder))?;
    }
    Ok(modules)
}

/// Type-checks the built package and the TypeScript programs that use it.
pub fn tsc(modules: &Path, profile: Profile) -> Command {
    let mut command = Command::new("node");
    command.arg(modules.join("typescript/bin/tsc"));
    command.args([
        "--noEmit", "--strict", "--target", "es2025", "--module", "nodenext", "--types", "node",
    ]);
    command.arg("--typeRoots").arg(modules.join("@types"));
    command.args(["types.ts", "open-types.ts"].map(|file| languages::out(profile).join("node/tests").join(file)));
    command
}

/// Compares the stubs of the Python extension with the built extension.
pub fn stubtest(program: &Path, profile: Profile) -> Command {
    let (mut command, built) = (Command::new(program), languages::out(profile).join("python"));
    command
        .arg("ferrite_client._native")
        .env("PYTHONPATH", &built)
        .current_dir(built);
    command
}
