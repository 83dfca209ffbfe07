//! Tests of URLs and credentials. None of them sends a request.

use super::*;

const S3: &str = "s3://bucket/a/b/?endpoint=http://127.0.0.1:1&access-key=SECRET1&secret-access-key=SECRET+2%2F";

fn parse(text: &str) -> Result<Location> {
    Location::parse_with(text, &|_| None)
}

#[test]
fn every_cloud_is_configured_and_displayed_without_credentials() {
    let key = tempfile::NamedTempFile::new().unwrap();
    let json = r#"{"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": true}"#;
    std::fs::write(&key, json).unwrap();
    let gcs = format!(
        "gcs://bucket/a?endpoint=http://127.0.0.1:1&credentials-file={}",
        key.path().display()
    );
    for (url, shown) in [
        (S3, "s3://bucket/a/b"),
        (&gcs, "gs://bucket/a"),
        (
            "azblob://box/a?endpoint=http://127.0.0.1:1&account-name=me&account-key=c2VjcmV0",
            "azure://box/a",
        ),
        ("file:///no%20such/./path/", "/no such/path"),
    ] {
        let location = parse(url).unwrap();
        assert_eq!(location.to_string(), shown);
        location.connect(connect::Deletes::InBulk).unwrap();
    }
}

#[test]
fn errors_do_not_quote_credentials() {
    for url in [
        "s3://id:SECRET@bucket/a",
        "s3:/bucket?secret-access-key=SECRET",
        "ftp://SECRET",
        &format!("{S3}&SECRET"),
        &format!("{S3}&endpoint=http://me:SECRET@127.0.0.1:1"),
        &format!("{S3}&endpoint=http://127.0.0.1:99999"),
        &format!("{S3}&session-token=SECRET%0A"),
        &format!("{S3}&region=a/b"),
    ] {
        let error = parse(url)
            .and_then(|location| location.connect(connect::Deletes::InBulk).map(drop))
            .expect_err(url);
        assert!(!error.to_string().contains("SECRET"), "{error}");
    }
    let message = parse(S3).unwrap().redact("SECRET1 SECRET+2/ ?sig=a%2B&b".into());
    assert_eq!(message, "[redacted] [redacted] ?sig=[redacted]&b");
}

#[test]
fn a_base_is_found_by_its_relative_path() {
    let (increment, base) = (parse("s3://b/week/tue/noon").unwrap(), parse("s3://b/week/mon").unwrap());
    assert_eq!(increment.path_to(&base).unwrap(), "../../mon");
    assert_eq!(increment.join("../../mon").to_string(), base.to_string());
    assert_eq!(increment.path_to(&parse("s3://other/week/mon").unwrap()), None);
}

#[test]
fn quoted_command_lines_lose_their_credentials() {
    for (text, expected) in [
        (
            "unexpected argument 's3://b/a?access-key=K&x=S' found",
            "unexpected argument 's3://b/a?[redacted]' found",
        ),
        (
            "cannot read s3:/b?secret-access-key=S: no such file",
            "cannot read s3:/b?[redacted]: no such file",
        ),
        ("s3://id:S/S@b/a\nnext", "s3://[redacted]@b/a\nnext"),
        (
            "see s3://b/me@host or http://127.0.0.1:1?",
            "see s3://b/me@host or http://127.0.0.1:1?",
        ),
    ] {
        assert_eq!(redact_urls(text), expected);
    }
}

#[test]
fn virtual_hosting_puts_the_bucket_into_the_host_name() {
    for (url, expected) in [
        ("s3://b?endpoint=http://s3.test:9000", None),
        (
            "s3://b?endpoint=http://s3.test:9000&force-path-style=false",
            Some("http://b.s3.test:9000"),
        ),
        (
            "s3://b?endpoint=https://oss.test/&provider=alibaba",
            Some("https://b.oss.test"),
        ),
        ("s3://b?force-path-style=false", Some("")),
        ("s3://b?endpoint=http://127.0.0.1:1&force-path-style=false", None),
        ("s3://b.c?force-path-style=false", None),
    ] {
        let Backend::S3(s3) = parse(url).unwrap().0 else {
            panic!("{url}")
        };
        assert_eq!(connect::virtual_hosted_endpoint(&s3).as_deref(), expected, "{url}");
    }
}

#[test]
fn a_setting_that_would_have_no_effect_is_rejected() {
    type Change = fn(&mut proto::backup::S3);
    let cases: [(Change, &str); 5] = [
        (|s3| s3.external_id = "id".into(), "requires role-arn"),
        (|s3| s3.sse_kms_key_id = "id".into(), "requires sse"),
        (|s3| s3.access_key.clear(), "require access-key"),
        (
            |s3| (s3.endpoint, s3.provider) = (String::new(), "minio".into()),
            "requires an endpoint",
        ),
        (
            |s3| (s3.access_key, s3.secret_access_key, s3.profile) = (String::new(), String::new(), "work".into()),
            "profile",
        ),
    ];
    for (change, expected) in cases {
        let mut location = parse(S3).unwrap();
        let Backend::S3(s3) = &mut location.0 else { panic!("{S3}") };
        change(s3);
        let error = location.connect(connect::Deletes::InBulk).map(drop).expect_err(expected);
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn br_prefers_a_sas_token_to_a_key() {
    let mut storage = parse("azure://box?account-key=a2V5&sas-token=sig").unwrap().to_wire();
    Location::adapt_from_br(&mut storage);
    assert!(Location::from_wire(storage).unwrap() == parse("azure://box?sas-token=sig").unwrap());
}

#[test]
fn an_unsupported_type_of_gcs_credentials_is_named() {
    for kind in ["external_account", "authorized_user"] {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!(r#"{{"type": "{kind}", "client_secret": "hunter2"}}"#)).unwrap();
        let url = format!("gs://bucket/a?credentials-file={}", file.path().display());
        let error = Location::parse_with(&url, &|_| None)
            .unwrap()
            .connect(connect::Deletes::InBulk)
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(&format!("`{kind}` are not supported")) && !error.contains("hunter2"),
            "{error}"
        );
    }
}
