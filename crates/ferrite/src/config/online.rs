//! The options that can change while the process runs, through SIGHUP or `POST /config`.

use serde_json::{Map, Value};

use super::Config;
use crate::compat;

/// `POST /config` and SIGHUP change these.
const ONLINE: [&str; 8] = [
    "log.level",
    "log.slow-threshold",
    "log.redact-keys",
    "server.split-qps",
    "server.split-byte-rate",
    "server.split-cpu",
    "transport.snapshot-rate",
    "backup.rate-limit",
];

/// Only SIGHUP changes these, so that a client cannot change who has access.
const RELOAD_ONLY: [&str; 4] = [
    "security.cert-allowed-cn",
    "security.peer-allowed-cn",
    "security.admin-allowed-cn",
    "security.metrics-allowed-cn",
];

impl Config {
    /// Returns this configuration with the options of `loaded` that need no restart.
    pub(crate) fn with_reloadable(&self, loaded: &Config) -> Config {
        let mut base = self.clone();
        if loaded.security.encryption.is_on() == self.security.encryption.is_on() {
            base.security.encryption.clone_from(&loaded.security.encryption);
        }
        let loaded = loaded.to_json();
        ONLINE.iter().chain(&RELOAD_ONLY).fold(base, |config, option| {
            let value = loaded.pointer(&pointer(option)).expect("the option exists");
            config.with_option(option, value).expect("the value is from a configuration")
        })
    }

    /// Applies all changes, or returns one line for each that is rejected. A key is Ferrite's or TiKV's, and is either dotted or
    /// nested.
    pub(crate) fn with_changes(&self, changes: Map<String, Value>) -> Result<Config, Vec<String>> {
        let (mut config, mut errors) = (self.clone(), Vec::new());
        for (key, value) in flatten(changes) {
            match config.with_change(&key, value) {
                Ok(changed) => config = changed,
                Err(reason) => errors.push(format!("{key}: {reason}")),
            }
        }
        if errors.is_empty() { Ok(config) } else { Err(errors) }
    }

    /// Returns the keys of the options that differ, such as `log.level`.
    pub(crate) fn changed_options(&self, new: &Config) -> Vec<String> {
        let (old, new) = (self.to_json(), new.to_json());
        let mut changed = Vec::new();
        for (section, options) in old.as_object().into_iter().flatten() {
            let options = options.as_object().into_iter().flatten();
            let differing = options.filter(|(name, value)| new[section][*name] != **value);
            changed.extend(differing.map(|(name, _)| format!("{section}.{name}")));
        }
        changed
    }

    pub(crate) fn to_json(&self) -> Value {
        serde_json::to_value(self).expect("every option has a JSON form")
    }

    fn with_change(&self, key: &str, value: Value) -> Result<Config, String> {
        let option = compat::option_of(key);
        if option.starts_with("security.encryption.") {
            return Err("keys cannot change over the network; edit the configuration file and send SIGHUP".to_owned());
        }
        if self.to_json().pointer(&pointer(option)).is_none_or(Value::is_object) {
            return Err(format!(
                "Ferrite has no such setting; these can change online: {}",
                ONLINE.join(", ")
            ));
        }
        if RELOAD_ONLY.contains(&option) {
            return Err("access rules cannot change over the network; edit the configuration file and send SIGHUP".to_owned());
        }
        if !ONLINE.contains(&option) {
            return Err(format!(
                "{option} is read only at startup; change it in the configuration file and restart the node"
            ));
        }
        let config = match value {
            Value::String(level) if option == "log.level" => self.with_option(option, &compat::log_level(&level).into()),
            // TiKV accepts numbers and booleans in strings.
            Value::String(ref text) => self.with_option(option, &value).or_else(|error| {
                let parsed = serde_json::from_str(text).map_err(|_| error)?;
                self.with_option(option, &parsed)
            }),
            _ => self.with_option(option, &value),
        };
        let config = config.map_err(|error| error.to_string())?;
        // Other errors, such as an expired certificate, must not prevent the change.
        let error = config.validate().into_iter().find(|error| error.starts_with(option));
        error.map_or(Ok(config), Err)
    }

    /// `option` must exist.
    fn with_option(&self, option: &str, value: &Value) -> Result<Config, serde_json::Error> {
        let mut json = self.to_json();
        *json.pointer_mut(&pointer(option)).expect("the option exists") = value.clone();
        Ok(Config {
            ignored: self.ignored.clone(),
            is_upstream: self.is_upstream,
            timings: self.timings,
            ..serde_json::from_value(json)?
        })
    }
}

/// Converts a dotted key to a JSON pointer.
pub(crate) fn pointer(key: &str) -> String {
    format!("/{}", key.replace('.', "/"))
}

/// Turns nested objects into dotted keys. The JSON parser limits the depth.
fn flatten(object: Map<String, Value>) -> Vec<(String, Value)> {
    let entries = |(key, value): (String, Value)| match value {
        Value::Object(inner) => {
            let inner = flatten(inner).into_iter();
            inner.map(|(name, value)| (format!("{key}.{name}"), value)).collect()
        }
        value => vec![(key, value)],
    };
    object.into_iter().flat_map(entries).collect()
}

#[cfg(test)]
mod tests {
    use base::{ByteSize, TimeSpan};
    use serde_json::json;

    use super::*;

    fn change(changes: Value) -> Result<Config, Vec<String>> {
        Config::default().with_changes(serde_json::from_value(changes).unwrap())
    }

    #[test]
    fn settings_change_under_either_name() {
        let config = change(json!({
            "log.level": "WARNING",
            "slow-log-threshold": "2s",
            "security.redact-info-log": "false",
            "split": { "qps-threshold": "3000", "byte-threshold": 1024 },
            "server.split-cpu": 0,
            "server.snap-io-max-bytes-per-sec": "10MB",
            "backup": { "rate-limit": "1MiB" },
        }));
        let config = config.unwrap();
        assert_eq!(Config::default().changed_options(&config).len(), ONLINE.len());
        assert_eq!((&*config.log.level, config.log.slow_threshold), ("warn", TimeSpan::secs(2)));
        assert_eq!(
            (config.server.split_qps, config.server.split_byte_rate),
            (3000, ByteSize(1024))
        );
        assert_eq!(Config::default().with_reloadable(&config), config);
    }

    #[test]
    fn each_rejected_setting_has_its_reason() {
        for (key, value, reason) in [
            (
                "raftstore.apply-pool-size",
                json!(4),
                "raft.apply-threads is read only at startup",
            ),
            ("storage.api-version", json!(2), "server.api-version is read only at startup"),
            ("rocksdb.max-background-jobs", json!(4), "no such setting"),
            ("log", json!(1), "no such setting"),
            ("", json!(1), "no such setting"),
            ("security.admin-allowed-cn", json!(["me"]), "SIGHUP"),
            ("log.level", json!("loud"), "not a log level"),
            ("split.qps-threshold", json!("many"), "invalid type"),
            ("split.qps-threshold", json!(-1), "invalid value"),
            ("transport.snapshot-rate", json!(1), "at least 1MiB"),
        ] {
            let errors = change(json!({ "server.split-cpu": 1, key: value })).unwrap_err();
            assert!(
                errors.len() == 1 && errors[0].starts_with(key) && errors[0].contains(reason),
                "{errors:?}"
            );
        }
    }

    #[test]
    fn a_reload_keeps_the_options_that_need_a_restart() {
        let mut loaded = Config::default();
        loaded.security.admin_allowed_cn = vec!["ops".to_owned()];
        loaded.server.grpc_threads = 3;
        let reloaded = Config::default().with_reloadable(&loaded);
        assert_eq!(reloaded.changed_options(&loaded), ["server.grpc-threads"]);
    }
}
