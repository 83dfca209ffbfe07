//! The container image's configuration file, when a command would not use it.

use std::fs;
use std::path::Path;
use std::process::Command;

const OPEN: &str = "[server]\ndata-dir = 'mine'\nstatus-addr = '0.0.0.0:20180'\n";
/// The first lacks the permission for the file's address, and the second has its own address.
const IGNORING: [&[&str]; 2] = [&[], &["--addr", "127.0.0.1:20160"]];

/// Returns the effective configuration, or the error.
fn print_config(dir: &Path, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(test_cluster::ferrite());
    command.current_dir(dir).args(["server", "--print-config"]).args(args);
    command.env("FERRITE_DEFAULT_CONFIG", "ferrite.toml");
    let output = command.env_remove("FERRITE_ALLOW_INSECURE").output().unwrap();
    if output.status.success() {
        Ok(String::from_utf8(output.stdout).unwrap())
    } else {
        Err(String::from_utf8(output.stderr).unwrap())
    }
}

#[test]
fn a_server_does_not_start_without_the_master_key_of_the_default_file() {
    let dir = tempfile::tempdir().unwrap();
    let key = "[security.encryption]\nmaster-key = { type = 'file', path = 'my.key' }\n";
    fs::write(dir.path().join("ferrite.toml"), [OPEN, key].concat()).unwrap();
    for args in IGNORING {
        let error = print_config(dir.path(), args).unwrap_err();
        assert!(error.contains("[security]"), "{error}");
    }
    assert!(print_config(dir.path(), &["--allow-insecure"]).unwrap().contains("my.key"));
}

#[test]
fn an_invalid_default_file_is_ignored_only_if_it_has_no_security_options() {
    let dir = tempfile::tempdir().unwrap();
    for mistake in ["[server]\ndata-dri = 'mine'\n", "[server\n"] {
        let print_with = |more| {
            fs::write(dir.path().join("ferrite.toml"), [mistake, more].concat()).unwrap();
            print_config(dir.path(), IGNORING[1])
        };
        print_with("# [security]\n").unwrap();
        assert!(print_with("[security.encryption]\n").unwrap_err().contains("[security]"));
    }
}

#[test]
fn a_server_does_not_start_an_empty_database_beside_that_of_the_default_file() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("ferrite.toml"), OPEN).unwrap();
    let errors = || IGNORING.map(|args| print_config(dir.path(), args).err());
    assert_eq!(errors(), [None, None]);

    fs::create_dir(dir.path().join("mine")).unwrap();
    for error in errors() {
        assert!(error.unwrap().contains("an empty database beside mine"));
    }
    print_config(dir.path(), &["--data-dir", "other"]).unwrap();

    fs::create_dir(dir.path().join("ferrite-data")).unwrap();
    assert_eq!(errors(), [None, None]);
}
