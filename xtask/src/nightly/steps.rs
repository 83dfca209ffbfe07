//! Reads the steps in `steps.txt`, and turns each into a command.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::workspace;

const SEEDS_PER_RANGE: u64 = 100;

#[derive(Clone, Copy)]
pub struct Step {
    pub name: &'static str,
    pub template: &'static str,
}

pub fn all() -> Vec<Step> {
    let lines = include_str!("steps.txt").lines().filter(|line| !line.starts_with('#'));
    let step = |line: &'static str| {
        let (name, rest) = line.split_once(' ')?;
        Some(Step {
            name,
            template: rest.trim(),
        })
    };
    lines.filter_map(step).collect()
}

/// Returns the steps in `only`, or all if it is empty, without those in `skip`. Both have names of steps or of groups.
pub fn select(only: &[String], skip: &[String]) -> Result<Vec<Step>> {
    let mut steps = all();
    for name in only.iter().chain(skip) {
        let exists = steps.iter().any(|step| step.is_in(name));
        ensure!(
            exists,
            "there is no step or group {name:?}; `cargo xtask nightly --list` lists them"
        );
    }
    let has = |names: &[String], step: &Step| names.iter().any(|name| step.is_in(name));
    steps.retain(|step| (only.is_empty() || has(only, step)) && !has(skip, step));
    ensure!(!steps.is_empty(), "--skip leaves no step to run");
    Ok(steps)
}

impl Step {
    /// Returns a variable that the step requires, if it is not set.
    pub fn missing_variable(&self) -> Option<&'static str> {
        let mut required = self.template.split(' ').filter_map(|word| word.strip_suffix("=?"));
        required.find(|variable| std::env::var_os(variable).is_none())
    }

    /// Returns the command as a user would type it.
    pub fn line(&self, seed: u64) -> String {
        let words: Vec<&str> = self.template.split(' ').filter(|word| !word.ends_with("=?")).collect();
        let line = words.join(" ").replace("{seed}", &seed.to_string());
        line.replace("{seeds}", &format!("{seed}..{}", seed + SEEDS_PER_RANGE))
    }

    pub fn command(&self, seed: u64) -> Command {
        let line = self.line(seed);
        let (variables, arguments) = line.split_once("cargo ").expect("every step runs cargo");
        let mut command = workspace::cargo(&Vec::from_iter(arguments.split(' ')));
        command.envs(variables.split(' ').filter_map(|word| word.split_once('=')));
        command
    }

    fn is_in(&self, name: &str) -> bool {
        self.name == name || self.name.split('/').next() == Some(name)
    }
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    #[test]
    fn every_step_has_its_own_name_and_a_valid_command() {
        for step in all() {
            assert_eq!(select(&[step.name.into()], &[]).unwrap().len(), 1, "{}", step.name);
            if let Err(error) = Cli::try_parse_from(step.command(7).get_args()) {
                panic!("{}: {error}", step.name);
            }
        }
    }

    #[test]
    fn every_campaign_has_a_step() {
        let cli = Cli::command();
        let commands = cli.find_subcommand("cluster").unwrap().get_subcommands();
        // `fixtures` tests nothing: it writes the files of a release.
        for campaign in commands.filter(|command| command.get_name() != "fixtures") {
            let runs_it = |step: &Step| {
                step.command(7)
                    .get_args()
                    .skip(1)
                    .take(2)
                    .eq(["cluster", campaign.get_name()])
            };
            assert!(all().iter().any(runs_it), "{}", campaign.get_name());
        }
    }

    #[test]
    fn a_selection_must_match() {
        let count = |only: &str, skip: &str| select(&[only.into()], &[skip.into()]).ok().map(|steps| steps.len());
        assert_eq!(count("sim", "sim/txn").unwrap() + 1, count("sim", "fuzz").unwrap());
        assert_eq!([count("si", "fuzz"), count("sim", "fuz"), count("sim/txn", "sim")], [None; 3]);
    }

    #[test]
    fn the_seed_reaches_variables_and_arguments() {
        let step = Step {
            name: "a",
            template: "NEVER_SET=? SEEDS={seeds} cargo xtask sim --start {seed}",
        };
        assert_eq!(step.missing_variable(), Some("NEVER_SET"));
        assert_eq!(step.line(7), "SEEDS=7..107 cargo xtask sim --start 7");
        assert!(
            step.command(7)
                .get_envs()
                .any(|pair| pair == ("SEEDS".as_ref(), Some("7..107".as_ref())))
        );
    }
}
