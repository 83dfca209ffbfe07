//! Generates the command-line reference from the `--help` output of each binary.

use std::process::Command;

use anyhow::Result;

use crate::stage;
use crate::workspace::{self, Profile};

pub const PATH: &str = "docs/reference/cli.md";
const HEADER: &str = "# Command-line reference\n\n\
    <!-- Generated from --help by `cargo xtask codegen`. Do not edit. -->\n\n\
    Options that subcommands inherit are listed once, with the parent command.\n";

pub fn page() -> Result<String> {
    let mut page = HEADER.to_owned();
    for program in workspace::programs() {
        describe(&mut page, &[program], &[])?;
    }
    Ok(page)
}

fn describe(page: &mut String, command: &[&str], inherited: &[String]) -> Result<()> {
    let mut program = Command::new(workspace::binary(Profile::Dev, command[0]));
    // Help shows the values of environment variables and wraps at COLUMNS.
    let help = stage::output(program.args(&command[1..]).arg("--help").env_clear())?;
    let sections = sections(&help);
    let is_inherited = |section: &&String| {
        inherited
            .iter()
            .any(|other| other.split_whitespace().eq(section.split_whitespace()))
    };
    let text: String = sections.iter().filter(|section| !is_inherited(section)).cloned().collect();
    let level = if command.len() == 1 { "##" } else { "###" };
    *page += &format!("\n{level} {}\n\n```text\n{}\n```\n", command.join(" "), text.trim_end());
    for subcommand in subcommands(&help) {
        describe(page, &[command, &[subcommand]].concat(), &[inherited, &sections].concat())?;
    }
    Ok(())
}

/// Splits help text before each line that is not indented.
fn sections(help: &str) -> Vec<String> {
    let lines: Vec<&str> = help.lines().map(str::trim_end).collect();
    let sections = lines.chunk_by(|_, next| next.is_empty() || next.starts_with(' '));
    sections.map(|section| section.join("\n") + "\n").collect()
}

/// Returns the names under "Commands:", and under the headings of groups, such as "Backup commands:".
fn subcommands(help: &str) -> Vec<&str> {
    let (mut names, mut is_list) = (Vec::new(), false);
    for line in help.lines() {
        match line.strip_prefix("  ") {
            Some(item) => names.extend(item.split(' ').next().filter(|_| is_list)),
            None => is_list = line == "Commands:" || line.ends_with(" commands:"),
        }
    }
    names.retain(|name| !["", "help"].contains(name));
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_descriptions_are_not_subcommands() {
        let help = "Usage: x\n\nCommands:\n  get   Read\n        a key\n  put\n  help  Print\n\nOptions:\n  -h\n";
        assert_eq!(subcommands(help), ["get", "put"]);
        assert_eq!(sections(help)[2], "Options:\n  -h\n");
    }

    #[test]
    fn subcommands_are_found_in_every_group() {
        let help = "Usage: x\n\nKey commands:\n  get  Read\n\nBackup commands:\n  job  List\n\nExamples:\n  x get\n";
        assert_eq!(subcommands(help), ["get", "job"]);
    }
}
