//! Lists the commands in groups in the help.
//!
//! clap has one heading for all subcommands. So its own list is hidden, and the groups are rendered into the help template.

use clap::Command;

/// A group is wrapped at most at this width, like the rest of the help.
const WIDTH_MAX: usize = 110;

/// The generator of docs/reference/cli.md finds the commands under the headings that end in "commands".
#[rustfmt::skip]
const GROUPS: &[(&str, &[&str])] = &[
    ("Key commands", &["get", "put", "del", "scan", "apply", "txn", "outcome", "lock", "watch", "feed", "data"]),
    ("Cluster commands", &["status", "store", "member", "region", "placement", "safe-to-stop", "upgrade", "gc"]),
    ("Backup commands", &["backup", "restore", "flashback", "standby", "job"]),
    ("Tenant and security commands", &["tenant", "keyspace", "grants", "security"]),
    ("Diagnosis and repair commands", &["debug", "unsafe-recover", "offline"]),
];

/// Groups the help of the command that [`crate::Args`] defines. Do not generate completions from the result, in which every
/// command is hidden.
pub fn with_grouped_help(ctl: Command) -> Command {
    let groups = String::from_iter(GROUPS.iter().map(|(heading, names)| render_group(&ctl, heading, names)));
    let template = [
        "{about-with-newline}\n{usage-heading} {usage}\n\n",
        &groups,
        "{all-args}{after-help}",
    ]
    .concat();
    ctl.help_template(template)
        .override_usage("ferrite ctl [OPTIONS] <COMMAND>")
        .mut_subcommands(|command| command.hide(true))
}

fn render_group(ctl: &Command, heading: &'static str, names: &[&'static str]) -> String {
    let line = |name: &&'static str| {
        let about = ctl.find_subcommand(name).and_then(Command::get_about);
        Command::new(*name).about(about.cloned().unwrap_or_default())
    };
    let help = Command::new("group")
        .subcommands(names.iter().map(line))
        .subcommand_help_heading(heading)
        .disable_help_subcommand(true)
        .disable_help_flag(true)
        .max_term_width(WIDTH_MAX)
        .help_template("{all-args}")
        .render_help();
    format!("{}\n", help.ansi())
}

#[cfg(test)]
mod tests {
    use clap::Args as _;

    use super::*;

    fn ctl() -> Command {
        crate::Args::augment_args(Command::new("ctl"))
    }

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let ctl = ctl();
        let visible = ctl.get_subcommands().filter(|command| !command.is_hide_set());
        let mut commands = Vec::from_iter(visible.map(Command::get_name));
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }

    #[test]
    fn the_help_lists_each_command_once_under_its_heading() {
        let help = with_grouped_help(ctl()).render_help().to_string();
        for (heading, names) in GROUPS {
            assert!(heading.ends_with(" commands"), "{heading}");
            let (_, rest) = help.split_once(&format!("\n\n{heading}:\n")).expect(heading);
            let words = rest.lines().map_while(|line| line.strip_prefix("  ")?.split(' ').next());
            assert_eq!(Vec::from_iter(words.filter(|word| !word.is_empty())), *names, "{help}");
        }
        assert!(!help.contains("Commands:"), "{help}");
        for part in ["Print the value of a key", "\nConnection:\n", "\nExamples:\n"] {
            assert_eq!(help.matches(part).count(), 1, "{part}: {help}");
        }
    }
}
