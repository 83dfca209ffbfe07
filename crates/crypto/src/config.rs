//! The section `[security.encryption]`, which has TiKV's keys.

use base::{TimeSpan, section};
use serde::{Deserialize, Serialize};

use crate::KeySource;

section! { "security.encryption",
    /// Encryption at rest. It is on if `master-key` is set. SIGHUP reloads the keys and the period; turning encryption on or off
    /// requires a restart.
    pub struct EncryptionConfig {
        /// `auto` encrypts if there is a master key, and `aes256-gcm` also requires one. TiKV's `aes128-ctr`, `aes192-ctr` and
        /// `aes256-ctr` mean `aes256-gcm`. `plaintext` writes new data unencrypted, and uses the master key only to read.
        pub data_encryption_method: Method = Method::Auto,
        /// Age at which the data key for new files is replaced. At least 1s.
        pub data_key_rotation_period: TimeSpan = TimeSpan::secs(7 * 86_400),
        /// A key of 64 hexadecimal digits: `{ type = "file", path = "FILE" }`, or `{ type = "command", command = ["PROGRAM",
        /// "ARGUMENT"] }` for a program that prints it. Type `plaintext` means none.
        pub master_key: KeySource = KeySource::Plaintext {},
        /// The master key to try if `master-key` does not open the data. The data then changes to `master-key`.
        pub previous_master_key: KeySource = KeySource::Plaintext {},
    }
}

/// How new data is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Method {
    Auto,
    Plaintext,
    #[serde(alias = "aes128-ctr", alias = "aes192-ctr", alias = "aes256-ctr")]
    Aes256Gcm,
}

impl EncryptionConfig {
    /// Encrypts with the key from `source`.
    pub fn with_master_key(source: KeySource) -> EncryptionConfig {
        EncryptionConfig {
            master_key: source,
            ..EncryptionConfig::default()
        }
    }

    /// Returns true if new data is encrypted.
    pub fn is_on(&self) -> bool {
        match self.data_encryption_method {
            Method::Auto => self.master_key.is_set(),
            Method::Plaintext => false,
            Method::Aes256Gcm => true,
        }
    }

    /// Replaces the arguments of commands, for a configuration that is shown to others.
    pub fn redact(&mut self) {
        self.master_key.redact();
        self.previous_master_key.redact();
    }

    /// Returns all validation errors, each with the option's name. It reads no key.
    pub fn validate(&self) -> Vec<String> {
        let mut errors = Vec::new();
        let mut add = |error: &str| errors.push(format!("security.encryption.{error}"));
        if !self.master_key.is_set() && self.is_on() {
            add("master-key is not set: expected type \"file\" or \"command\", because data-encryption-method encrypts");
        } else if !self.master_key.is_set() && self.previous_master_key.is_set() {
            add("master-key is not set: to turn encryption off, keep it and set data-encryption-method = \"plaintext\"");
        }
        for (name, source) in [
            ("master-key", &self.master_key),
            ("previous-master-key", &self.previous_master_key),
        ] {
            if matches!(source, KeySource::Command { command } if command.is_empty()) {
                add(&format!("{name} has an empty command: expected a program and its arguments"));
            }
        }
        if self.data_key_rotation_period < TimeSpan::secs(1) {
            let period = self.data_key_rotation_period;
            add(&format!("data-key-rotation-period = {period}: expected at least 1s"));
        }
        errors
    }
}
