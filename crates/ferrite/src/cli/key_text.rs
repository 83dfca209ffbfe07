//! Keeps the text of a key out of the help and of errors, whichever option or variable it was given to.

use std::path::{Path, PathBuf};

use base::secret::is_key_text;
use clap::error::ErrorKind;
use clap::{ArgMatches, Command};

/// The help shows the value of each variable. This hides those that hold a key.
pub fn hide_variables(command: Command) -> Command {
    let command = command.mut_args(|arg| match arg.get_env().and_then(std::env::var_os) {
        Some(value) if is_key_text(&value.to_string_lossy()) => arg.hide_env_values(true),
        _ => arg,
    });
    command.mut_subcommands(hide_variables)
}

/// Fails if a path or an address is the text of a key, before any other message can quote it.
pub fn check(matches: &ArgMatches) -> Result<(), clap::Error> {
    for id in matches.ids().map(clap::Id::as_str) {
        let is_location = matches.try_get_many::<PathBuf>(id).is_ok() || id.ends_with("addr");
        // Any other file or directory may be named after a hash, which looks like a master key.
        let has_key = id.contains("key") || id.contains("profile");
        let is_text = |value: &str| is_key_text(value) && (has_key || value.contains("-----")) && !Path::new(value).exists();
        let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        if is_location && values.any(|value| is_text(&value.to_string_lossy())) {
            let message = format!(
                "the option `{}` or its variable {}\n",
                id.replace('_', "-"),
                config_file::KEY_AS_PATH
            );
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
    }
    matches.subcommand().map_or(Ok(()), |(_, matches)| check(matches))
}
