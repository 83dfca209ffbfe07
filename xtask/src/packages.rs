//! The workspace's packages, and which of them a command line or a change selects.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::{stage, workspace};

pub struct Package {
    pub name: String,
    /// Relative to the workspace root.
    pub dir: PathBuf,
    /// Whether cargo selects it when no package is named.
    pub is_default: bool,
    /// Whether its tests start the `ferrite` binary, a dependency that cargo cannot express.
    pub runs_server: bool,
}

/// Returns every member except `ferrite-features`.
pub fn all() -> Result<Vec<Package>> {
    let json = stage::output(&mut workspace::cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let mut packages = parse(&serde_json::from_str(&json)?).context("unexpected output from cargo metadata")?;
    packages.retain(|package| package.name != workspace::FEATURES);
    Ok(packages)
}

fn parse(metadata: &Value) -> Option<Vec<Package>> {
    let root = metadata["workspace_root"].as_str()?;
    let defaults = metadata["workspace_default_members"].as_array()?;
    let package = |json: &Value| {
        let dir = Path::new(json["manifest_path"].as_str()?).parent()?;
        let mut dependencies = json["dependencies"].as_array()?.iter();
        Some(Package {
            name: json["name"].as_str()?.to_owned(),
            dir: dir.strip_prefix(root).ok()?.to_owned(),
            is_default: defaults.contains(&json["id"]),
            runs_server: json["name"] != "ferrite-server" && dependencies.any(|used| used["name"] == "ferrite-test-cluster"),
        })
    };
    metadata["packages"].as_array()?.iter().map(package).collect()
}

/// Returns the cargo flags that select `packages`, with the dependencies of the workspace build.
pub fn flags<'a>(packages: impl IntoIterator<Item = &'a Package>) -> Vec<String> {
    let names = packages.into_iter().map(|package| package.name.as_str());
    names
        .chain([workspace::FEATURES])
        .map(|name| format!("--package={name}"))
        .collect()
}

/// Returns the values of `-p` and `--package` in cargo's `arguments`.
pub fn named<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let mut words = arguments.iter().copied().take_while(|word| *word != "--");
    let mut names = Vec::new();
    while let Some(word) = words.next() {
        names.extend(match word {
            "-p" | "--package" => words.next(),
            _ => ["--package=", "-p=", "-p"].iter().find_map(|flag| word.strip_prefix(flag)),
        });
    }
    names
}

/// Returns the packages that cargo's `arguments` select.
pub fn selected(arguments: &[&str]) -> Result<Vec<Package>> {
    let (mut packages, names) = (all()?, named(arguments));
    if !arguments.contains(&"--workspace") {
        packages.retain(|package| names.contains(&package.name.as_str()) || names.is_empty() && package.is_default);
    }
    Ok(packages)
}

/// Returns the packages with files that differ from `since`. It defaults to `HEAD`, or to its parent if the work tree is clean.
pub fn changed(since: Option<&str>) -> Result<Vec<Package>> {
    let diff = |revision| workspace::git(&["diff", "--name-only", "--no-renames", "-z", revision, "--"]);
    let mut paths = diff(since.unwrap_or("HEAD"))? + &workspace::git(&["ls-files", "-z", "--others", "--exclude-standard"])?;
    if paths.is_empty() && since.is_none() {
        paths = diff("HEAD~")?;
    }
    containing(&paths.split('\0').collect::<Vec<_>>())
}

fn containing(paths: &[&str]) -> Result<Vec<Package>> {
    let mut packages = all()?;
    packages.retain(|package| paths.iter().any(|path| Path::new(path).starts_with(&package.dir)));
    Ok(packages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_of_the_package_flag_is_read() {
        let arguments = ["-p", "a", "--lib", "-pb", "--package", "c", "--package=d", "--", "-p", "e"];
        assert_eq!(named(&arguments), ["a", "b", "c", "d"]);
    }

    #[test]
    fn a_path_selects_only_the_package_that_contains_it() {
        let packages = containing(&["bindings/core/src/lib.rs", "README.md", ""]).unwrap();
        let names: Vec<&str> = packages.iter().map(|package| package.name.as_str()).collect();
        assert_eq!(names, ["ferrite-binding"]);
    }

    #[test]
    fn the_cache_proxy_tests_require_the_server() {
        assert!(selected(&["-p", "ferrite-cache-proxy"]).unwrap()[0].runs_server);
        assert!(!selected(&["-p", "ferrite-engine"]).unwrap()[0].runs_server);
    }
}
