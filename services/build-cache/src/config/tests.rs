//! Tests of loading and validation, and the generator of the reference page.

use super::*;

#[test]
fn the_reference_page_is_fresh() {
    let about = "`--config` names a TOML file, and flags override it. `--check-config` reports all errors. `--print-config` prints the \
                 effective configuration with secrets hidden.";
    let page = Config::reference_page("Build cache", "services/build-cache/src/config.rs", about);
    chassis::config::assert_documented::<Config>("services/build-cache-configuration.md", &page);
}

#[test]
fn the_default_is_valid_and_round_trips() {
    let config = Config::default();
    assert_eq!(config.validate(), [""; 0]);
    assert_eq!(toml::from_str::<Config>(&config.to_toml()).expect("reads"), config);
}

#[test]
fn secrets_are_not_shown() {
    let text = "[[access.users]]\nname = \"ci\"\ntoken = \"hunter2\"\n\
                    [upstream]\nurl = \"https://me:hunter2@host/x?key=hunter2\"\noptions = { aws_secret_access_key = \"hunter2\" }\n";
    let config: Config = toml::from_str(text).expect("reads");
    let shown = config.to_redacted_toml();
    assert!(!shown.contains("hunter2") && shown.contains("\"ci\""), "{shown}");
    assert!(shown.contains("\"https://(hidden)@host/x?(hidden)\""), "{shown}");
    assert_eq!(shown.matches("(hidden)").count(), 4, "{shown}");

    // Everybody would know them.
    let reused: Config = toml::from_str(&shown).expect("reads");
    let faults = reused.validate().join("\n");
    for secret in ["access.users.token", "upstream.url", "upstream.options.aws_secret_access_key"] {
        assert!(faults.contains(&format!("{secret}: expected the secret")), "{faults}");
    }

    let file = tempfile::NamedTempFile::new().expect("a file");
    for fault in ["tokn = \"hunter2\"", "token = \"hunter2"] {
        std::fs::write(file.path(), format!("[[access.users]]\nname = \"ci\"\n{fault}\n")).expect("writes");
        let error = Config::load(file.path()).expect_err("has a fault");
        assert!(!error.contains("hunter2") && error.contains(":3: "), "{error}");
    }
}

#[test]
fn every_fault_is_told_at_once() {
    let text = "[server]\naddr = \"0.0.0.0:1\"\nuploads-max = 0\n[store]\nsize-max = \"1MiB\"\n[[access.users]]\nname = \"ci\"\n\
                    [tls]\nclient-required = true\n[ferrite]\nttl = \"2h\"\nparallel = 0\n\
                    [upstream]\nurl = \"s3://bucket/x\"\n[upstream.options]\naws_regoin = \"x\"\n[log]\nlevel = \"inof\"\n";
    let config: Config = toml::from_str(text).expect("reads");
    let faults = config.validate().join("\n");
    for part in [
        "uploads-max",
        "size-max",
        "\"ci\"",
        "already have this role",
        "anonymous writes",
        "unencrypted",
        "client-ca",
        "ferrite.parallel",
        "ferrite.ttl",
        "aws_regoin",
        "log.level",
    ] {
        assert!(faults.contains(part), "{part} not in:\n{faults}");
    }
}

#[test]
fn unknown_keys_are_refused() {
    let error = toml::from_str::<Config>("[store]\nsize = \"1GiB\"\n").expect_err("no such option");
    assert!(error.to_string().contains("size-max"), "{error}");
}
