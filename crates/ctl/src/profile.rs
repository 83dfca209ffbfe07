//! Applies `--profile`.

use clap::ArgMatches;
use clap::error::ErrorKind;
use client::Profile;

use crate::{Args, Command};

impl Args {
    /// Takes the connection's options from the profile. Flags override `--profile`, which overrides the variables. Those
    /// override `FERRITE_PROFILE`. `matches` are what `self` was parsed from.
    pub fn apply_profile(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        if self.cert_path.is_some() && self.ca_path.is_none() && self.profile.is_none() {
            let message = "--cert-path requires --ca-path or --profile\n";
            return Err(clap::Error::raw(ErrorKind::MissingRequiredArgument, message));
        }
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
