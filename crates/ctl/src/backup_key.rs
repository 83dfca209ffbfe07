//! The options that give a backup's encryption key.

use std::path::PathBuf;

use anyhow::Result;
use backup::{EncryptionKey, Location};
use crypto::{KeySource, MasterKey};

#[derive(Debug, clap::Args)]
pub struct KeyArgs {
    /// The file with the backup's key: 64 hexadecimal digits, or for a backup of BR also 32 or 48.
    #[arg(long, value_name = "FILE")]
    encryption_key_file: Option<PathBuf>,
    /// A shell command that prints the backup's key.
    #[arg(long, value_name = "COMMAND", conflicts_with = "encryption_key_file")]
    encryption_key_command: Option<String>,
}

impl KeyArgs {
    /// Parses the location of a new backup, whose files are encrypted if there is a key.
    pub fn location_to_write(&self, url: &str) -> Result<Location> {
        let key = self.source().as_ref().map(MasterKey::load_repeatable).transpose()?;
        Ok(Location::parse(url)?.with_key(key))
    }

    /// Parses the location of an existing backup. Also returns the key for the case that BR wrote it.
    pub fn location_to_read(&self, url: &str) -> Result<(Location, Option<EncryptionKey>)> {
        let location = Location::parse(url)?;
        let Some(source) = self.source() else {
            return Ok((location, None));
        };
        let key = EncryptionKey::load(&source)?;
        Ok((location.with_key(key.to_master_key()), Some(key)))
    }

    fn source(&self) -> Option<KeySource> {
        let command = self.encryption_key_command.as_ref().map(|script| KeySource::Command {
            command: vec!["sh".into(), "-c".into(), script.clone()],
        });
        command.or(self.encryption_key_file.clone().map(|path| KeySource::File { path }))
    }
}
