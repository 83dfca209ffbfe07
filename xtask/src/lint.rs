//! `lint`: linters and type checkers for the files that are not Rust.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::stage::{self, Outcome, Report};
use crate::tidy::{self, File};
use crate::{system, tools, workspace};

/// Lint Python, TypeScript, Go and shell files, ES modules with JSDoc types, and the hosted workflows.
///
/// Runs ruff, mypy, eslint, tsc, gofmt, go vet, shellcheck and actionlint, and installs them on
/// first use. Tests are linted but not type-checked. xtask/lint/exempt.txt lists the files that
/// are not checked.
#[derive(clap::Args)]
pub struct Args {}

const EXEMPT: &str = include_str!("../lint/exempt.txt");
/// typescript-eslint does not support TypeScript 7.
const TYPESCRIPT_TOOLS: [&str; 4] = [
    "eslint@10.17.0",
    "typescript-eslint@8.80.0",
    "typescript@6.0",
    "@types/node@26",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Language {
    Python,
    TypeScript,
    Go,
    Shell,
    Workflow,
}

pub fn run(_args: &Args) -> Result<bool> {
    let mut report = Report::new("lint");
    stages(&mut report)?;
    Ok(report.finish())
}

pub fn stages(report: &mut Report) -> Result<()> {
    let files = tidy::files()?;
    let paths = |language| -> Vec<&str> {
        let matching = files.iter().filter(|file| language_of(file) == Some(language));
        matching.map(|file| file.path.as_str()).collect()
    };
    let sources = |language| paths(language).into_iter().filter(|path| !is_test(path)).collect();
    let mut check = |name: &str, paths: Vec<&str>, tool: fn(&[&str]) -> Result<Outcome>| {
        if !paths.is_empty() {
            report.stage(name, || tool(&paths));
        }
    };
    check("ruff", paths(Language::Python), ruff);
    check("mypy", sources(Language::Python), mypy);
    check("eslint", paths(Language::TypeScript), eslint);
    check("tsc", sources(Language::TypeScript), tsc);
    check("gofmt and go vet", paths(Language::Go), go_vet);
    check("shellcheck", paths(Language::Shell), shellcheck);
    // This comes after shellcheck, which it uses for the scripts in a workflow.
    check("actionlint", paths(Language::Workflow), actionlint);
    Ok(())
}

fn language_of(file: &File) -> Option<Language> {
    if EXEMPT.lines().any(|path| path == file.path) {
        return None;
    }
    let interpreter = || {
        let shebang = file.text.lines().next()?.strip_prefix("#!")?;
        shebang.split(['/', ' ']).rfind(|word| !word.starts_with('-'))
    };
    match Path::new(&file.path)
        .extension()
        .and_then(OsStr::to_str)
        .or_else(interpreter)?
    {
        "py" | "pyi" | "python3" => Some(Language::Python),
        "ts" | "mts" | "cts" | "tsx" | "mjs" => Some(Language::TypeScript),
        "go" => Some(Language::Go),
        "sh" | "bash" => Some(Language::Shell),
        "yml" | "yaml" if file.path.starts_with(".github/workflows/") => Some(Language::Workflow),
        _ => None,
    }
}

fn is_test(path: &str) -> bool {
    path.split('/').any(|part| part == "tests" || part.starts_with("test_"))
}

fn in_root(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    command.current_dir(workspace::root());
    command
}

fn ruff(paths: &[&str]) -> Result<Outcome> {
    let ruff = tools::python("ruff", tools::RUFF)?.join("ruff");
    stage::run(in_root(ruff).args(["check", "--no-cache"]).args(paths))
}

fn mypy(paths: &[&str]) -> Result<Outcome> {
    let mypy = tools::python("mypy", tools::MYPY)?.join("mypy");
    // One run per file, because scripts in different directories may have the same module name.
    for path in paths {
        let mut command = in_root(&mypy);
        command.args([
            "--disallow-untyped-defs",
            "--ignore-missing-imports",
            "--follow-imports=silent",
        ]);
        stage::must(command.arg(path).env("MYPY_CACHE_DIR", workspace::target().join("mypy")))?;
    }
    Ok(Outcome::Passed)
}

fn eslint(paths: &[&str]) -> Result<Outcome> {
    let modules = tools::npm("typescript", &TYPESCRIPT_TOOLS)?.join("node_modules");
    let mut eslint = in_root(modules.join(".bin/eslint"));
    eslint.args(["--config", "xtask/lint/eslint.config.cjs"]);
    stage::run(eslint.args(paths).env("NODE_PATH", modules))
}

fn tsc(paths: &[&str]) -> Result<Outcome> {
    let modules = tools::npm("typescript", &TYPESCRIPT_TOOLS)?.join("node_modules");
    let mut tsc = in_root(modules.join(".bin/tsc"));
    tsc.args(["--noEmit", "--strict", "--target", "es2025", "--module", "nodenext"]);
    tsc.args(["--allowJs", "--checkJs", "--types", "node"]);
    stage::run(tsc.arg("--typeRoots").arg(modules.join("@types")).args(paths))
}

fn go_vet(paths: &[&str]) -> Result<Outcome> {
    let go = tools::go()?;
    let unformatted = stage::output(in_root("gofmt").arg("-l").args(paths))?;
    ensure!(unformatted.is_empty(), "run gofmt -w on:\n{unformatted}");
    let packages: BTreeSet<&Path> = paths.iter().filter_map(|path| Path::new(path).parent()).collect();
    for package in packages {
        stage::must(Command::new(&go).arg("vet").current_dir(workspace::root().join(package)))?;
    }
    Ok(Outcome::Passed)
}

fn shellcheck(paths: &[&str]) -> Result<Outcome> {
    system::ensure_with(&[("shellcheck", "shellcheck")])?;
    stage::run(in_root("shellcheck").args(paths))
}

fn actionlint(paths: &[&str]) -> Result<Outcome> {
    match tools::conda("actionlint", "actionlint=1.7.12") {
        Ok(actionlint) => stage::run(in_root(actionlint).args(paths)),
        Err(error) => Outcome::missing(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_classified_by_extension_or_shebang() {
        let language = |path: &str, text: &str| {
            language_of(&File {
                path: path.into(),
                text: text.into(),
            })
        };
        assert_eq!(language("tests/test_new.py", ""), Some(Language::Python));
        assert_eq!(language("hook", "#!/usr/bin/env bash\n"), Some(Language::Shell));
        assert_eq!(language("hook", "#!/bin/sh -e\n"), Some(Language::Shell));
        assert_eq!(language(".github/workflows/ci.yml", ""), Some(Language::Workflow));
        assert_eq!(language("compose.yml", ""), None);
        assert_eq!(language("lib.rs", "#![no_std]\n"), None);
        assert_eq!(language("bindings/node/index.d.ts", ""), None, "exempt");
    }
}
