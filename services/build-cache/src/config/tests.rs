//! Tests of loading and validation, and the generator of the reference page.

use super::*;

#[test]
fn the_reference_page_is_fresh() {
    let about = "`--config` names a TOML file, and flags override it. `--check-config` reports all errors. `--print-config` prints the \
                 effective configuration with secrets hidden.";
    let page = Config::reference_page("Build cache", "services/build-cache/src/config.rs", about);
    chassis::config::assert_documented::<Config>("services/build-cache/configuration.md", &page);
}

#[test]
fn the_default_is_valid_and_round_trips() {
    let config = Config::default();
    assert_eq!(config.validate(), [""; 0]);
    assert_eq!(toml::from_str::<Config>(&config.to_toml()).expect("reads"), config);
}

#[test]
fn secrets_are_redacted() {
    let text = "[[access.users]]\nname = \"ci\"\ntoken = \"hunter2\"\n\
                    [upstream]\nurl = \"https://me:hunter2@host/x?key=hunter2\"\noptions = { aws_secret_access_key = \"hunter2\" }\n";
    let config: Config = toml::from_str(text).expect("reads");
    let redacted = config.to_redacted_toml();
    assert!(!redacted.contains("hunter2") && redacted.contains("\"ci\""), "{redacted}");
    assert!(redacted.contains("\"https://(hidden)@host/x?(hidden)\""), "{redacted}");
    assert_eq!(redacted.matches("(hidden)").count(), 4, "{redacted}");

    // The placeholders must not be accepted as secrets.
    let reused: Config = toml::from_str(&redacted).expect("reads");
    let errors = reused.validate().join("\n");
    for secret in ["access.users.token", "upstream.url", "upstream.options.aws_secret_access_key"] {
        assert!(errors.contains(&format!("{secret}: expected the secret")), "{errors}");
    }

    let file = tempfile::NamedTempFile::new().expect("a file");
    for line in ["tokn = \"hunter2\"", "token = \"hunter2"] {
        std::fs::write(file.path(), format!("[[access.users]]\nname = \"ci\"\n{line}\n")).expect("writes");
        let error = Config::load(file.path()).expect_err("has a fault");
        assert!(!error.contains("hunter2") && error.contains(":3: "), "{error}");
    }
}

#[test]
fn reports_all_errors_at_once() {
    let text = "[server]\naddr = \"0.0.0.0:1\"\nuploads-max = 0\n[store]\nsize-max = \"1MiB\"\n[[access.users]]\nname = \"ci\"\n\
                    [tls]\nclient-required = true\n[ferrite]\nttl = \"2h\"\nparallel = 0\n\
                    [upstream]\nurl = \"s3://bucket/x\"\n[upstream.options]\naws_regoin = \"x\"\n[log]\nlevel = \"inof\"\n";
    let config: Config = toml::from_str(text).expect("reads");
    let errors = config.validate().join("\n");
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
        assert!(errors.contains(part), "{part} not in:\n{errors}");
    }
}

#[test]
fn rejects_unknown_keys() {
    let error = toml::from_str::<Config>("[store]\nsize = \"1GiB\"\n").expect_err("no such option");
    assert!(error.to_string().contains("size-max"), "{error}");
}
