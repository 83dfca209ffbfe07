//! The configuration files of the releases still load. Each fixture is a release's `--print-config`, which sets every key.

use super::*;

/// The section and name of each key that users must remove in an upgrade step of the changelog.
const REMOVED_KEYS: [(&str, &str); 1] = [("engine", "kind")];

fn all_keys(release: &str) -> PathBuf {
    fixture(release).join("all-keys.toml")
}

#[test]
#[ignore = "rewrites the fixtures with the released binary"]
fn write_fixtures() {
    let mut command = Command::new(released());
    let output = command.args(["server", "--print-config"]).env_clear().output().unwrap();
    assert!(output.status.success(), "{output:?}");
    std::fs::write(all_keys(&released_version()), output.stdout).unwrap();
}

#[test]
fn every_released_configuration_key_keeps_its_value() {
    for release in RELEASES {
        let mut released: toml::Table = std::fs::read_to_string(all_keys(release)).unwrap().parse().unwrap();
        for (section, key) in REMOVED_KEYS {
            released[section].as_table_mut().unwrap().remove(key);
        }
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, released.to_string()).unwrap();
        let config = server::config::Config::load(file.path(), None).unwrap();
        assert_eq!(config.validate(), [""; 0]);
        let loaded: toml::Table = config.to_toml().parse().unwrap();
        assert!(released.len() >= 8);
        for (section, keys) in &released {
            for (key, value) in keys.as_table().unwrap() {
                assert_eq!(&loaded[section][key], value, "{section}.{key} of {release}");
            }
        }
    }
}

#[test]
fn the_error_for_a_removed_key_says_to_remove_it() {
    let mut command = Command::new(ferrite());
    command.args(["server", "--check-config", "--config"]).arg(all_keys("0.6.0"));
    let output = command.output().unwrap();
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let errors = String::from_utf8(output.stderr).unwrap();
    for (section, key) in REMOVED_KEYS {
        let is_explained = |line: &str| line.contains(&format!("{section}.{key}")) && line.contains("remove it");
        assert!(errors.lines().any(is_explained), "{errors}");
    }
}
