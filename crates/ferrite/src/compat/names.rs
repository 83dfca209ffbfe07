//! TiKV's names for the options of a running store, which TiDB's `SHOW CONFIG` and `SET CONFIG` use.

use serde_json::Value;

use super::tikv::{RENAMED, SIZES};
use crate::config::pointer;

/// Settings that the translation of a file converts, and that the tables of `tikv` therefore lack.
const CONVERTED: &[(&str, &str)] = &[
    ("log.file.filename", "log.file"),
    ("security.redact-info-log", "log.redact-keys"),
];

/// Options whose value TiKV's clients read under another key and in another form.
const DERIVED: &[(&str, &str)] = &[
    ("storage.api-version", "server.api-version"),
    ("storage.enable-ttl", "server.api-version"),
    ("import.num-threads", "backup.threads"),
];

/// Options that differ between the nodes of a healthy cluster. TiDB would report them as inconsistent.
const PER_NODE: [&str; 3] = ["pd", "server.role", "server.labels"];

/// Returns the option that a key of TiKV stands for. Any other key is returned unchanged.
pub(crate) fn option_of(key: &str) -> &str {
    let mut names = RENAMED.iter().chain(SIZES).chain(CONVERTED).chain(DERIVED);
    names.find(|(name, _)| *name == key).map_or(key, |(_, option)| option)
}

/// Converts a log level of TiKV or PD.
pub(crate) fn log_level(level: &str) -> String {
    match &*level.to_lowercase() {
        "fatal" | "critical" => "error".to_owned(),
        "warning" => "warn".to_owned(),
        other => other.to_owned(),
    }
}

/// Changes the response of `/config` so that it has each setting of a store once, under TiKV's name if there is one.
pub(crate) fn to_tikv_names(config: &mut Value) {
    for option in PER_NODE.into_iter().chain(["server.api-version"]) {
        take(config, option);
    }
    // Of two names for an option, the later is the current one.
    for (key, option) in RENAMED.iter().chain(SIZES).chain(CONVERTED).rev() {
        if let Some(value) = take(config, option) {
            *key.split('.').fold(&mut *config, |parent, name| &mut parent[name]) = value;
        }
    }
}

fn take(config: &mut Value, key: &str) -> Option<Value> {
    let pointer = pointer(key);
    let (parent, name) = pointer.rsplit_once('/')?;
    config.pointer_mut(parent)?.as_object_mut()?.remove(name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Role};

    fn shown(config: &Config) -> Value {
        let mut json = config.to_json();
        to_tikv_names(&mut json);
        json
    }

    #[test]
    fn an_option_moves_to_its_name_in_tikv() {
        let json = shown(&Config::default());
        assert_eq!(json["storage"]["data-dir"], "ferrite-data");
        assert_eq!(json["server"]["snap-io-max-bytes-per-sec"], "0B");
        assert_eq!(json["log"]["file"]["filename"], "");
        assert!(json["coprocessor"]["region-split-size"].is_string());
        for key in [
            "raft.region-split-size",
            "server.data-dir",
            "server.snap-max-write-bytes-per-sec",
        ] {
            assert_eq!(json.pointer(&pointer(key)), None, "{key}");
        }
    }

    #[test]
    fn a_store_that_joined_shows_the_same_settings() {
        let mut joined = Config::default();
        (joined.server.role, joined.pd.join) = (Role::Store, vec!["db-1:2379".to_owned()]);
        joined.server.labels = vec!["zone=z2".to_owned()];
        assert_eq!(shown(&joined), shown(&Config::default()));
    }
}
