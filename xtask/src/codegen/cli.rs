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

fn subcommands(help: &str) -> Vec<&str> {
    let list = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let names = list.map_while(|line| line.strip_prefix("  ")?.split(' ').next());
    names.filter(|name| !["", "help"].contains(name)).collect()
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
}
