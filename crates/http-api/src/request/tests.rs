//! Valid requests keep their meaning, and the error of any other names its field.

use serde_json::Value;

use super::*;
use crate::document::ITEMS_MAX;

const COMMIT: &str = r#"{
    "ts": "7", "reads": [{"key": "a"}, {"prefix": "p/"}, {"start": "s"}],
    "checks": [{"key": {"hex": "00Ff"}, "exists": false}, {"key": "n", "at_least": "-9223372036854775808"}],
    "mutations": [
        {"op": "put", "key": "é\u0000", "value": "", "ttl_ms": 1e3, "keep_ttl": true},
        {"op": "min", "key": "n", "amount": -9007199254740991, "expires_at_ms": 5}
    ]
}"#;

fn parse_as(name: &str, body: &[u8]) -> Result<Operation, Failure> {
    parse(
        &Bytes::copy_from_slice(body),
        Format::Json,
        PARSERS.iter().find(|(known, _)| *known == name).expect("an operation").1,
    )
}

fn code_and_field(failure: Failure) -> (Code, String) {
    let (code, encoded) = (failure.code(), failure.encode(Format::Json));
    assert!(encoded.len() < 1000, "an error does not repeat its input");
    let json: Value = serde_json::from_slice(&encoded).expect("JSON");
    (code, json["error"]["field"].as_str().expect("a field").to_owned())
}

#[test]
fn a_commit_keeps_every_field() {
    let Ok(Operation::Write(write)) = parse_as("commit", format!("\u{feff}{COMMIT}\r\n").as_bytes()) else {
        panic!("it is valid");
    };
    let reads = vec![("a".."a\0").into(), ("p/".."p0").into(), ("s"..).into()];
    assert_eq!(write.reads, Some((Ts(7), reads)));
    assert_eq!(write.checks, [Check::absent(vec![0, 255]), Check::at_least("n", i64::MIN)]);
    let put = Mutation::put("é\0", "").with_ttl(Duration::from_secs(1)).keep_ttl();
    assert_eq!(
        write.mutations,
        [
            put,
            Mutation::min("n", -EXACT_MAX).with_ttl(UNIX_EPOCH + Duration::from_millis(5))
        ]
    );
}

#[test]
fn the_range_of_a_reverse_scan_can_be_hexadecimal() {
    let body = br#"{"ts": "7", "run": 7, "reads": [{"start": "b", "reverse_of": {"start": {"hex": "61"}}}]}"#;
    let Ok(Operation::Write(write)) = parse_as("commit", body) else {
        panic!("it is valid");
    };
    assert_eq!(write.attempt.expect("a run").reversed, [(0, ("a"..).into())]);
}

#[test]
fn an_invalid_request_names_its_field() {
    let nested = format!(r#"{{"key": {}"#, "[".repeat(100_000));
    for (name, body, field) in [
        ("get", "", "body"),
        ("get", "[]", "body"),
        ("get", r#"{"key": "a"} {}"#, "body"),
        ("get", "{}", "key"),
        ("scan", r#"{"": 1}"#, r#""""#),
        ("get", r#"{"key": null}"#, "key"),
        ("get", r#"{"key": "a", "key": "b"}"#, "key"),
        ("get", r#"{"key": "\ud800"}"#, "key"),
        ("get", r#"{"key": {"hex": "f"}}"#, "key.hex"),
        ("get", r#"{"key": "a", "ts": 7}"#, "ts"),
        ("get", r#"{"key": "a", "stale_snapshot": "1.61.62.7"}"#, "stale_snapshot"),
        ("get", r#"{"key": "a", "stale_snapshot": "1.61.62.7.0", "ts": "7"}"#, "ts"),
        ("get", r#"{"key": "a", "ts": "18446744073709551615"}"#, "ts"),
        ("get", &nested, "key[0][0][0][0]"),
        ("put", r#"{"key": "a", "value": {"name": "ada"}}"#, "value"),
        ("put", r#"{"key": "a", "value": "", "ttl": 5}"#, "ttl"),
        ("put", r#"{"key": "a", "value": "", "ttl_ms": 0}"#, "ttl_ms"),
        ("scan", r#"{"prefix": "a", "end": "b"}"#, "end"),
        ("scan", r#"{"limit": 1.5}"#, "limit"),
        ("apply", r#"{"reads": []}"#, "reads"),
        ("await-lock", r#"{"key": "a", "wait_ms": 300001}"#, "wait_ms"),
        ("get", r#"{"key": "a", "ts": "7", "run": 1}"#, "run"),
        ("watch", r#"{"after": "7@"}"#, "after"),
        ("apply", r#"{"checks": [{"key": "a"}]}"#, "checks[0]"),
        ("apply", r#"{"mutations": [{}, {"op": put}]}"#, "mutations[1].op"),
        ("commit", &COMMIT.replace("0991", "0993"), "mutations[1].amount"),
        ("commit", &COMMIT.replace("false", r#"true, "value": """#), "checks[0].value"),
    ] {
        let failure = parse_as(name, body.as_bytes()).expect_err(field);
        assert_eq!(code_and_field(failure), (Code::Invalid, field.into()));
    }
    for (query, field) in [
        ("keyspace=", "keyspace"),
        ("keyspace=a&keyspace=b", "keyspace"),
        ("timeout_ms=0", "timeout_ms"),
        ("key=a", "key"),
    ] {
        assert_eq!(code_and_field(Parameters::parse(query).expect_err(query)).1, field);
    }
}

#[test]
fn an_oversized_request_names_its_field() {
    let list = |item: &str, count| format!("[{}]", vec![item; count].join(","));
    for (keys, field) in [
        (list(r#""a key""#, ITEMS_MAX + 1), "keys"),
        (list("0", 600_000), "keys[399999]"),
        (format!(r#"["a", "{}"]"#, "k".repeat(KEY_BYTES_MAX + 1)), "keys[1]"),
    ] {
        let failure = parse_as("batch-get", format!(r#"{{"keys": {keys}}}"#).as_bytes()).expect_err(field);
        assert_eq!(code_and_field(failure), (Code::TooLarge, field.into()));
    }
}

#[test]
fn no_part_of_a_body_is_a_request() {
    for length in 0..COMMIT.len() {
        let failure = parse_as("commit", &COMMIT.as_bytes()[..length]).expect_err("it is cut short");
        assert_eq!(code_and_field(failure).0, Code::Invalid);
    }
}
