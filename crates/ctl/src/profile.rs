//! Applies `--profile`, and writes the files that [`Profile`] reads.

use std::path::Path;

use clap::ArgMatches;
use clap::error::ErrorKind;
use client::Profile;
use tls::authority::Files;

use crate::{Args, Command, private_file};

impl Args {
    /// Takes the connection's options from the profile. Flags override `--profile`, which overrides the variables. Those
    /// override `FERRITE_PROFILE`. `matches` are what `self` was parsed from.
    pub fn apply_profile(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        let Some(path) = &self.profile else { return Ok(()) };
        let profile =
            Profile::load(path).map_err(|error| clap::Error::raw(ErrorKind::Io, format!("{}\n", base::log::chain(&error))))?;
        let overrides = |option: &str| matches.value_source("profile") > matches.value_source(option);
        if overrides("pd_addr") {
            self.pd_addr = profile.endpoints.join(",");
        }
        // A new tenant must not get access to the keyspace in which the admin happens to work.
        if overrides("keyspace") && !matches!(self.command, Command::Tenant(_)) {
            self.keyspace = profile.keyspace;
        }
        for (option, file) in [
            ("ca_path", &mut self.ca_path),
            ("cert_path", &mut self.cert_path),
            ("key_path", &mut self.key_path),
        ] {
            if overrides(option) {
                *file = Some(profile.path.clone());
            }
        }
        Ok(())
    }
}

/// Writes a profile with the certificates in `files`, and the `settings` that have a value. An existing profile keeps its own
/// settings, which someone may have edited.
pub fn write_profile(path: &Path, settings: &[(&str, String)], files: &Files) -> anyhow::Result<()> {
    let existing = private_file::read_optional(path)?.unwrap_or_default();
    let mut text = match existing.split_once("-----BEGIN") {
        Some((head, _)) => head.to_owned(),
        None => {
            let settings = settings.iter().filter(|(_, value)| !value.is_empty());
            let lines = String::from_iter(settings.map(|(name, value)| format!("{name} = {value}\n")));
            format!("# A Ferrite profile. Keep it secret, because it contains a private key.\n{lines}")
        }
    };
    for file in [&files.cert, &files.key, &files.ca] {
        text += &private_file::read(file)?;
    }
    private_file::write(path, &text)
}
