//! Moves settings from an upstream configuration to Ferrite's, and accounts for those that are left over.

use std::collections::BTreeMap;
use std::path::Path;

use serde::de::DeserializeOwned;
use toml::{Table, Value};

use crate::config::{Config, LoadError};
use crate::failure::Failure;

/// The only security settings that may be ignored. What is left of a master key does not belong to the type in use.
const HARMLESS_SECURITY: [&str; 5] = [
    "encryption.enable-file-dictionary-log",
    "encryption.file-dictionary-rewrite-threshold",
    "encryption.master-key.",
    "encryption.previous-master-key.",
    "override-ssl-target",
];
/// Outside their sections these names are mistakes, such as a misspelled section header, that would silently weaken safety.
const SAFETY_NAMES: [&str; 10] = [
    "ca-path",
    "cacert-path",
    "cert-path",
    "key-path",
    "cert-allowed-cn",
    "cert-allowed-san",
    "data-encryption-method",
    "isolation-level",
    "max-replicas",
    "location-labels",
];

/// A translation in progress. All keys are dotted paths. Errors are collected, so that they can be reported together.
#[derive(Default)]
pub struct Translation {
    /// Upstream settings that have not been handled yet.
    pending: BTreeMap<String, Value>,
    config: Config,
    /// The upstream key behind each of Ferrite's options that was set.
    origins: BTreeMap<String, String>,
    errors: Vec<String>,
}

impl Translation {
    /// Starts with the settings of a file.
    pub fn load(path: &Path) -> Result<Translation, LoadError> {
        let mut translation = Translation::default();
        for (key, value) in config_file::Source::read(path)?.parse::<toml::Table>(&[])? {
            translation.flag(&key, Some(value));
        }
        Ok(translation)
    }

    /// Adds or overrides an upstream setting. Empty strings and lists mean "unset", as they do upstream.
    pub fn flag(&mut self, key: &str, value: Option<impl Into<Value>>) {
        match value.map(Into::into) {
            Some(Value::Table(table)) => table
                .into_iter()
                .for_each(|(name, value)| self.flag(&format!("{key}.{name}"), Some(value))),
            // An empty status address disables the status port.
            Some(Value::String(text)) if text.is_empty() && !key.ends_with(".status-addr") => {}
            Some(Value::Array(items)) if items.is_empty() => {}
            Some(value) => _ = self.pending.insert(key.to_owned(), value),
            None => {}
        }
    }

    /// The configuration so far.
    pub fn config(&mut self) -> &mut Config {
        &mut self.config
    }

    /// Returns true if an upstream setting has set Ferrite's `option`.
    pub fn has_set(&self, option: &str) -> bool {
        self.origins.contains_key(option)
    }

    /// Removes an upstream setting and returns its value.
    pub fn take<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let value = self.pending.remove(key)?.try_into::<T>();
        value.map_err(|error| self.reject(key, error.message())).ok()
    }

    /// Removes all settings whose key starts with `prefix`, and returns them without it.
    pub fn take_all<T: DeserializeOwned>(&mut self, prefix: &str) -> Vec<(String, T)> {
        let keys: Vec<String> = self.pending.keys().filter(|key| key.starts_with(prefix)).cloned().collect();
        keys.iter()
            .filter_map(|key| Some((key[prefix.len()..].to_owned(), self.take(key)?)))
            .collect()
    }

    /// Applies settings whose values need no conversion. Each pair is an upstream key and Ferrite's option.
    pub fn rename(&mut self, pairs: &[(&str, &str)]) {
        for (key, option) in pairs {
            self.convert(key, option, |value: Value| value);
        }
    }

    /// Applies a setting with a converted value.
    pub fn convert<T: DeserializeOwned, V: Into<Value>>(&mut self, key: &str, option: &str, convert: impl FnOnce(T) -> V) {
        if let Some(value) = self.take(key) {
            self.set(key, option, convert(value));
        }
    }

    /// Sets Ferrite's `option` on behalf of the upstream `key`.
    pub fn set(&mut self, key: &str, option: &str, value: impl Into<Value>) {
        let mut table = Table::try_from(&self.config).expect("every option has a TOML form");
        let Some(slot) = option
            .split_once('.')
            .and_then(|(section, name)| table.get_mut(section)?.get_mut(name))
        else {
            return self.reject(key, "unknown option; `ferrite server --print-config` lists the options");
        };
        *slot = value.into();
        match table.try_into::<Config>() {
            Ok(config) => {
                let is_upstream = self.config.is_upstream;
                self.config = Config { is_upstream, ..config }
            }
            Err(error) => self.reject(key, error.message()),
        }
        self.origins.insert(option.to_owned(), key.to_owned());
    }

    /// Rejects a setting unless it has the only value that Ferrite can honor.
    pub fn require(&mut self, key: &str, supported: impl Into<Value>, advice: &str) {
        if self.pending.remove(key).is_some_and(|value| value != supported.into()) {
            self.reject(key, advice);
        }
    }

    /// Rejects an `https` URL without certificates, which would silently use plain text. Call it after translating the
    /// certificates.
    pub fn check_scheme(&mut self, key: &str) {
        if self
            .pending
            .get(key)
            .is_some_and(|urls| urls.to_string().contains("https://"))
            && !self.config.security.is_on()
        {
            self.reject(key, "https requires a CA, a certificate and a key in [security]");
        }
    }

    pub fn reject(&mut self, key: &str, problem: &str) {
        self.errors.push(format!("{key}: {}", problem.trim_end()));
    }

    /// Applies the `[ferrite]` table, checks the leftover settings, and validates the result.
    pub fn finish(mut self) -> Result<Config, Failure> {
        for (option, value) in self.take_all::<Value>("ferrite.") {
            self.set(&format!("ferrite.{option}"), &option, value);
        }
        for key in std::mem::take(&mut self.pending).into_keys() {
            if affects_safety(&key) {
                self.reject(&key, "unsupported or misspelled, and ignoring it would weaken safety")
            } else {
                self.config.ignored.push(key)
            }
        }
        for error in self.config.validate() {
            let option = error.split(' ').next().unwrap_or_default();
            let origin = self.origins.get(option).filter(|key| *key != option);
            self.errors
                .push(origin.map_or_else(|| error.clone(), |key| format!("{key}: {error}")));
        }
        if self.errors.is_empty() {
            Ok(self.config)
        } else {
            Err(Failure::Config { errors: self.errors })
        }
    }
}

fn affects_safety(key: &str) -> bool {
    let key = key.to_lowercase().replace('_', "-");
    match key.strip_prefix("security.") {
        Some(name) => !HARMLESS_SECURITY.iter().any(|harmless| name.starts_with(harmless)),
        None => key.rsplit('.').next().is_some_and(|name| SAFETY_NAMES.contains(&name)),
    }
}
