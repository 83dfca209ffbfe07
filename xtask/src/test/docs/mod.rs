//! Runs the commands in the README and the tutorials.
//!
//! The `sh` and `console` blocks of a page become one script; a block marked `sh no-run` is left out. The script runs in its own
//! network and PID namespaces, so it can use the default ports and leaves no process behind.
//!
//! - In a `console` block, commands start with `$ `. Every other line except `...` must appear in the command's output.
//! - Servers run in the background. Starting a new database stops the previous one.
//! - `cargo run` and `target/release` use the debug binaries. Other cargo commands are validated but not run.
//! - Python imports `ferrite_client` from the debug build.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::Parser;

use crate::bindings::{self, Language};
use crate::stage::{self, Outcome, Report};
use crate::workspace::{self, Profile};
use crate::{Cli, needs, packages, system};

const NAMESPACES: [&str; 5] = ["--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child"];
const TIMEOUT_SECONDS: &str = "300";

/// A command, and the lines that its output must contain.
#[derive(Debug, PartialEq)]
pub struct Step<'a> {
    pub command: String,
    pub output: Vec<&'a str>,
}

/// Builds the programs that `pages` use and runs the pages. An empty list selects all pages.
pub fn build_and_run(report: &mut Report, pages: &[String]) -> Result<()> {
    system::ensure_with(&needs::of_docs())?;
    for page in if pages.is_empty() { all_pages()? } else { pages.to_vec() } {
        let script = script(&read(&page)?)?;
        let mut used = vec!["ferrite-server"];
        used.extend(workspace::SERVICES.iter().filter(|service| script.contains(**service)));
        let mut build = workspace::build(Profile::Dev, &used);
        if script.contains("release/examples/") {
            build.args(["-p", "ferrite-raftstore", "-p", "ferrite-client", "--examples"]);
        }
        stage::must(&mut build)?;
        if script.contains("ferrite_client import") && !bindings::build(report, Profile::Dev, &[Language::Python])? {
            continue;
        }
        report.stage(&page, || run_page(&page));
    }
    Ok(())
}

/// Runs all pages with the binaries that were built last.
pub fn run(report: &mut Report) {
    if let Err(error) = system::ensure_with(&needs::of_docs()) {
        return report.stage("tutorials", || Outcome::missing(error));
    }
    match all_pages() {
        Ok(pages) => pages.iter().for_each(|page| report.stage(page, || run_page(page))),
        Err(error) => report.stage("tutorials", || Err(error)),
    }
}

/// Returns the contents of the first code block that follows `text` in `page`.
pub fn block_after(page: &str, text: &str) -> Result<String> {
    let markdown = read(page)?;
    let block = || {
        let fenced = markdown.split_once(text)?.1.split("```").nth(1)?;
        Some(fenced.split_once('\n')?.1.to_owned())
    };
    block().with_context(|| format!("{page} has no code block after {text:?}"))
}

fn all_pages() -> Result<Vec<String>> {
    let mut pages = vec!["README.md".to_owned()];
    for entry in fs::read_dir(workspace::root().join("docs/build"))? {
        pages.push(format!("docs/build/{}", entry?.file_name().display()));
    }
    pages.sort();
    Ok(pages)
}

fn read(page: &str) -> Result<String> {
    fs::read_to_string(workspace::root().join(page)).with_context(|| format!("read {page}"))
}

fn run_page(page: &str) -> Result<Outcome> {
    let script = script(&read(page)?)?;
    ensure!(!script.is_empty(), "{page} has no commands to run");
    if stage::output(Command::new("unshare").args(NAMESPACES).arg("true")).is_err() {
        return Ok(Outcome::Skipped("this machine does not allow user namespaces".into()));
    }
    let dir = workspace::empty_dir(workspace::target().join("docs-test"))?;
    let binaries = workspace::binary(Profile::Dev, "");
    fs::create_dir(dir.join("target"))?;
    symlink(&binaries, dir.join("target/release"))?;
    for source in ["bindings", "crates", "docs", "packaging", "services", "tests"] {
        symlink(workspace::root().join(source), dir.join(source))?;
    }
    fs::write(dir.join("page.sh"), format!("{}{script}", include_str!("docs.sh")))?;
    let path = format!("{}:{}:/usr/sbin:/sbin", binaries.display(), std::env::var("PATH")?);
    let mut bash = Command::new("timeout");
    bash.args(["--foreground", "--signal=KILL", TIMEOUT_SECONDS, "unshare"])
        .args(NAMESPACES)
        .args(["bash", "page.sh"]);
    bash.env_clear().env("PATH", path).env("HOME", &dir).env("TMPDIR", &dir);
    bash.env("PYTHONPATH", bindings::python_path());
    stage::run(bash.current_dir(&dir).stdin(Stdio::null()))
}

pub fn steps(markdown: &str) -> Result<Vec<Step<'_>>> {
    let mut steps: Vec<Step> = Vec::new();
    let mut language = "";
    let mut lines = markdown.lines();
    while let Some(line) = lines.next() {
        if let Some(info) = line.strip_prefix("```") {
            language = info;
            continue;
        }
        let mut command = match (language, line.strip_prefix("$ ")) {
            ("sh", _) => line.to_owned(),
            ("console", Some(command)) => command.to_owned(),
            ("console", None) if line != "..." => {
                steps.last_mut().context("output without a command")?.output.push(line);
                continue;
            }
            _ => continue,
        };
        while command.ends_with('\\') || line.contains("<<'EOF'") && !command.ends_with("\nEOF") {
            command = format!("{command}\n{}", lines.next().context("unterminated command")?);
        }
        steps.push(Step {
            command,
            output: Vec::new(),
        });
    }
    Ok(steps)
}

fn script(markdown: &str) -> Result<String> {
    let mut script = String::new();
    for step in steps(markdown)? {
        // `set -e` ignores a failure on the left of `&&`.
        let parts: Result<String> = step.command.split(" && ").map(translate).collect();
        let commands = parts.with_context(|| format!("`{}`", step.command))?;
        if step.output.is_empty() {
            script += &commands;
            continue;
        }
        script += &format!("{{\n{commands}}} >.output\ncat .output\n");
        for line in step.output {
            script += &format!("expect_output '{}'\n", line.replace('\'', r"'\''"));
        }
    }
    Ok(script)
}

/// Returns the script lines for one command.
fn translate(command: &str) -> Result<String> {
    let words = command.split_whitespace().take_while(|word| !word.starts_with('#'));
    let words: Vec<&str> = words.filter(|word| *word != "\\").collect();
    if let ["cargo", arguments @ ..] = &words[..] {
        return translate_cargo(arguments);
    }
    let has = |any: &[&str]| words.iter().any(|word| any.contains(word));
    let is_database = matches!(words[..], [_, "server" | "playground", ..]);
    let is_server = is_database || matches!(words[..], [_, "serve", ..] | [.., "&"]);
    if !is_server || has(&["--help", "--check-config", "--print-config"]) {
        return Ok(format!("{command}\n"));
    }
    let is_new_cluster = is_database && !has(&["--join", "--initial-cluster"]);
    let stop = if is_new_cluster { "stop_databases\n" } else { "" };
    let track = if is_database { "databases+=($!)\n" } else { "" };
    let start = words.strip_suffix(&["&"]).unwrap_or(&words).join(" ");
    Ok(format!("{stop}before_server\n{start} &\n{track}await_server\n"))
}

fn translate_cargo(arguments: &[&str]) -> Result<String> {
    let value_of = |flag: &str| arguments.iter().copied().skip_while(|word| *word != flag).nth(1);
    let named = packages::named(arguments);
    for name in &named {
        ensure!(
            packages::all()?.iter().any(|package| package.name == *name),
            "no package is named {name}"
        );
    }
    if let Some(path) = value_of("--path") {
        ensure!(
            workspace::root().join(path).join("Cargo.toml").exists(),
            "{path} is not a package"
        );
    }
    match arguments {
        ["xtask", ..] => Cli::try_parse_from(arguments).map(|_| String::new()).map_err(Into::into),
        ["run", rest @ ..] => {
            let program = match (value_of("--example"), &named[..]) {
                (Some(example), _) => format!("examples/{example}"),
                (None, [] | ["ferrite-server"]) => "ferrite".to_owned(),
                (None, [service, ..]) => (*service).to_owned(),
            };
            translate(&format!("target/release/{program} {}", program_arguments(rest).join(" ")))
        }
        _ => Ok(String::new()),
    }
}

/// Skips the flags of `cargo run` itself.
fn program_arguments<'a>(arguments: &'a [&'a str]) -> &'a [&'a str] {
    match arguments {
        ["--", rest @ ..] => rest,
        ["-p" | "--package" | "--bin" | "--example", _, rest @ ..] => program_arguments(rest),
        [flag, rest @ ..] if flag.starts_with('-') => program_arguments(rest),
        _ => arguments,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn console_blocks_separate_commands_from_output() {
        let page = "text\n```sh no-run\nreboot\n```\n```console\n$ cat <<'EOF'\na\nEOF\n...\na\n```\n";
        let expected = Step {
            command: "cat <<'EOF'\na\nEOF".into(),
            output: vec!["a"],
        };
        assert_eq!(steps(page).unwrap(), [expected]);
    }

    #[test]
    fn only_a_new_cluster_stops_earlier_servers() {
        let first = translate("cargo run --release -- server  # leave it running").unwrap();
        assert!(first.starts_with("stop_databases\nbefore_server\ntarget/release/ferrite server &\n"));
        let second = translate("ferrite server --join a &").unwrap();
        assert!(second.starts_with("before_server\nferrite server --join a &\n"));
    }

    #[test]
    fn invalid_cargo_commands_are_rejected() {
        assert_eq!(translate("cargo xtask test -p ferrite-engine").unwrap(), "");
        for command in ["cargo xtask tset", "cargo build -p missing", "cargo install --path missing"] {
            assert!(translate(command).is_err(), "{command}");
        }
    }
}
