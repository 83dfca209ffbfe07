//! Turns the steps of a page into calls of the functions in steps.sh.

use anyhow::{Context, Result, ensure};
use clap::Parser;

use super::page::Step;
use super::pattern;
use crate::{Cli, packages, workspace};

/// A database that is started with one of these flags runs beside the earlier ones. Any other needs their ports.
const COEXISTING_FLAGS: [&str; 5] = ["--join", "--initial-cluster", "--addr", "--pd-addr", "--config"];
/// With one of these flags, the URL of a database's readiness probe is unknown, or the database waits for later ones.
const UNPROBED_FLAGS: [&str; 5] = ["--config", "--free-ports", "--throwaway", "--tls", "--initial-cluster"];

/// Returns the script, which is empty if there is nothing to run.
pub fn of(steps: &[Step]) -> Result<String> {
    steps
        .iter()
        .map(|step| translate(step).with_context(|| format!("line {}: `{}`", step.line, step.command)))
        .collect()
}

fn translate(step: &Step) -> Result<String> {
    let mut command = without_cargo(&step.command)?;
    if command.is_empty() {
        return Ok(command);
    }
    let status = expected_status(&step.command);
    let mut function = if step.options.retry { "_step_retried" } else { "_step" };
    if let Some(start) = server_start(&command).filter(|_| status == 0) {
        (function, command) = ("_step_in_background", start);
    } else if words(&command).last() == Some(&"&") {
        function = "_step_in_background";
    }
    let mut call = format!("{function} {} {} {status}", step.line, quote(&command));
    for line in &step.output {
        call += &format!(" \\\n  {} {}", quote(line), quote(&pattern::of(line, step.options.varies)));
    }
    Ok(call + "\n")
}

/// Returns the N of a final comment that starts with `exit code N`, or 0.
fn expected_status(command: &str) -> u8 {
    let stated = || {
        let (_, rest) = command.lines().last()?.split_once(" # exit code ")?;
        rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
    };
    stated().unwrap_or(0)
}

/// If `command` starts a server, returns commands that start it in the background and wait for it.
fn server_start(command: &str) -> Option<String> {
    let words = words(command);
    let has = |any: &[&str]| words.iter().any(|word| any.contains(word));
    let is_database = matches!(words[..], [program, "server" | "playground", ..] if program.ends_with("ferrite"));
    let is_server = is_database || matches!(words[..], [_, "serve", ..] | ["redis-server" | "memcached", ..]);
    if !is_server || has(&["--help", "--check-config", "--print-config"]) {
        return None;
    }
    let stop = if is_database && !has(&COEXISTING_FLAGS) {
        "stop_databases; "
    } else {
        ""
    };
    let track = if is_database { "_databases+=($!); " } else { "" };
    let start = words.strip_suffix(&["&"]).unwrap_or(&words).join(" ");
    let condition = if is_database && !has(&UNPROBED_FLAGS) {
        let status_addr = words.iter().skip_while(|word| **word != "--status-addr").nth(1);
        format!("_is_ready {}", status_addr.unwrap_or(&"127.0.0.1:20180"))
    } else if has(&["serve"]) {
        "_is_serving".to_owned()
    } else {
        "_is_listening".to_owned()
    };
    Some(format!("{stop}{start} & {track}_await $! {condition}"))
}

/// Returns the words that precede a comment.
fn words(command: &str) -> Vec<&str> {
    let words = command.split_whitespace().take_while(|word| !word.starts_with('#'));
    words.filter(|word| *word != "\\").collect()
}

fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Replaces `cargo run` with the program that it runs. Validates other cargo commands, and drops them.
fn without_cargo(command: &str) -> Result<String> {
    let mut parts = Vec::new();
    for part in command.split(" && ") {
        let words = words(part);
        let variables = words.iter().take_while(|word| word.contains('=')).count();
        match words.split_at(variables) {
            (variables, ["cargo", arguments @ ..]) => {
                parts.extend(translate_cargo(arguments)?.map(|program| [variables, &[&program]].concat().join(" ")));
            }
            _ => parts.push(part.to_owned()),
        }
    }
    Ok(parts.join(" && "))
}

fn translate_cargo(arguments: &[&str]) -> Result<Option<String>> {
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
        ["xtask", ..] => Cli::try_parse_from(arguments).map(|_| None).map_err(Into::into),
        ["run", rest @ ..] => {
            let program = match (value_of("--example"), &named[..]) {
                (Some(example), _) => format!("examples/{example}"),
                (None, [] | ["ferrite-server"]) => "ferrite".to_owned(),
                (None, [service, ..]) => (*service).to_owned(),
            };
            Ok(Some(format!(
                "target/release/{program} {}",
                program_arguments(rest).join(" ")
            )))
        }
        _ => Ok(None),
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
