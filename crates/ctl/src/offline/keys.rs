//! Opens the keys of encrypted directories.

use std::path::{Path, PathBuf};

use base::WallTime;
use crypto::{EncryptionConfig, Error, KeySource, Keyring, MasterKeys};

/// The master keys of `--master-key-file`, or else those of the configuration.
pub struct Keys(Vec<MasterKeys>);

impl Keys {
    pub fn new(files: &[PathBuf], configured: &EncryptionConfig) -> Keys {
        let of_file = |path: &PathBuf| EncryptionConfig::with_master_key(KeySource::File { path: path.clone() });
        let configs = files.iter().map(of_file).chain(files.is_empty().then(|| configured.clone()));
        Keys(configs.map(|config| MasterKeys::new(&config)).collect())
    }

    /// `dir` is the directory `store` of a locked data directory.
    pub fn of_store(&self, dir: &Path) -> anyhow::Result<Keyring> {
        Ok(self.open(dir, engine::is_encrypted(&dir.join("engine")))?.0)
    }

    /// `dir` is the directory `pd` of a locked data directory.
    pub fn of_pd(&self, dir: &Path) -> anyhow::Result<Keyring> {
        Ok(self.open(dir, pd::log::file::is_encrypted(dir))?.0)
    }

    /// Returns the keys for a new PD member in `dir`, which is encrypted if the store next to it is.
    pub fn of_new_pd(&self, dir: &Path) -> anyhow::Result<Keyring> {
        let (store, masters) = self.open(&dir.with_file_name("store"), false)?;
        if store.current().is_plain() {
            return self.of_pd(dir);
        }
        let masters = MasterKeys::new(masters.config()).encrypting(true);
        Ok(Keyring::open(
            dir,
            &masters,
            pd::log::file::is_encrypted(dir),
            WallTime::now(),
        )?)
    }

    fn open(&self, dir: &Path, is_encrypted: bool) -> anyhow::Result<(Keyring, &MasterKeys)> {
        let open = |masters| Keyring::open_unchanged(dir, masters, is_encrypted).map(|keyring| (keyring, masters));
        let mut attempts = self.0.iter().map(open);
        let mut outcome = attempts.next().expect("the configuration is the default");
        while matches!(outcome, Err(Error::WrongMasterKey { .. }))
            && let Some(next) = attempts.next()
        {
            outcome = next;
        }
        outcome.map_err(|error| match error {
            Error::NoMasterKey { .. } | Error::WrongMasterKey { .. } => anyhow::Error::from(error)
                .context("pass the node's key with --master-key-file, or its configuration with --config"),
            error => error.into(),
        })
    }
}
