mod spellings;

use clap::Parser;
use serde_json::json;

use super::*;

#[test]
fn bytes_print_as_they_are_typed() {
    let all: Vec<u8> = (0..=255).collect();
    for form in [Form::Escaped, Form::Hex] {
        assert_eq!(form.parse(&form.print(&all)).expect("what is printed can be typed"), all);
    }
    assert_eq!(Form::Escaped.print(b"a\\b\n\xff~"), r"a\\b\n\xff~");
    assert_eq!(Form::Hex.print(b"a\n"), "610a");
    assert_eq!(Form::Escaped.parse("é").expect("UTF-8"), "é".as_bytes());
    assert_eq!(Form::Hex.parse("0aFF").expect("both cases"), &b"\x0a\xff"[..]);
}

#[test]
fn a_missing_keyspace_names_the_flag() {
    use client::ErrorCode::{ApiVersionMismatch, MissingKeyspace, NoGrant};
    for message in [ApiVersionMismatch, MissingKeyspace, NoGrant].map(|code| code.attach("any text")) {
        let advised = advise(client::Error::from_store(&message).into());
        assert!(advised.to_string().contains("--keyspace"), "{advised:#}");
    }
}

#[test]
fn bad_escapes_are_reported() {
    for (form, text) in [
        (Form::Escaped, r"a\q"),
        (Form::Escaped, r"a\"),
        (Form::Escaped, r"\x1"),
        (Form::Escaped, r"\xgg"),
        (Form::Hex, "abc"),
        (Form::Hex, "zz"),
    ] {
        let error = form.parse(text).expect_err(text);
        assert!(error.to_string().starts_with(&format!("`{text}` cannot be read")), "{error}");
    }
}

fn printed(json: bool, print: impl Fn(&mut Output<&mut Vec<u8>>) -> io::Result<()>) -> String {
    let mut bytes = Vec::new();
    print(&mut Output::new(&mut bytes, json, Form::Literal)).expect("memory takes it");
    String::from_utf8(bytes).expect("text")
}

#[test]
fn tables_for_people_and_lines_for_programs() {
    let rows = || {
        vec![
            vec![("id", json!(1)), ("address", json!("a:1"))],
            vec![("id", json!(20)), ("address", json!(null))],
        ]
    };
    assert_eq!(printed(false, |out| out.table(rows())), "ID  ADDRESS\n1   a:1\n20  -\n");
    assert_eq!(
        printed(true, |out| out.table(rows())),
        "{\"address\":\"a:1\",\"id\":\"1\"}\n{\"address\":null,\"id\":\"20\"}\n"
    );
    assert_eq!(printed(false, |out| out.card(rows().remove(0))), "id       1\naddress  a:1\n");
    assert_eq!(
        printed(false, |out| out.row(vec![("k", json!("a")), ("v", json!([1, 2]))])),
        "a\t1,2\n"
    );
    assert_eq!(printed(false, |out| out.table(vec![])), "");
}

#[test]
fn a_pipe_gets_exact_bytes_and_a_terminal_no_control_characters() {
    let value = b"C:\\new Zo\xc3\xab\x1b\n\xff";
    assert_eq!(Form::Literal.parse(r"C:\new").expect("literal"), r"C:\new");
    for is_terminal in [false, true] {
        let mut bytes = Vec::new();
        let mut out = Output::new(&mut bytes, false, Form::Literal);
        out.is_terminal = is_terminal;
        out.row(vec![("key", "k".into()), ("value", out.form.value(value))])
            .and_then(|()| out.value(value))
            .expect("memory takes it");
        let shown = "C:\\new Zoë\\x1b\\n\\xff\n".as_bytes();
        let expected = if is_terminal {
            [b"k\t", shown, shown].concat()
        } else {
            [&b"k\t"[..], value, b"\n", value].concat()
        };
        assert_eq!(bytes, expected);
    }
}

#[test]
fn json_keeps_text_and_quotes_ids() {
    let line = printed(true, |out| {
        out.row(vec![
            ("key", out.form.value("é\\\n".as_bytes())),
            ("value", out.form.value(b"\xff")),
            ("voters", json!([1, 4])),
            ("counters", json!([-1, i64::MIN])),
            ("lock", json!({"start_ts": 5, "count": 3, "ttl_ms": u64::MAX})),
        ])
    });
    let expected = json!({
        "key": "é\\\n",
        "value": {"hex": "ff"},
        "voters": ["1", "4"],
        "counters": [-1, "-9223372036854775808"],
        "lock": {"start_ts": "5", "count": 3, "ttl_ms": "18446744073709551615"},
    });
    assert_eq!(line, format!("{expected}\n"));
}

#[derive(Debug, Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

pub fn parse(line: &str) -> Result<Args, clap::Error> {
    Cli::try_parse_from(std::iter::once("ctl").chain(line.split_whitespace())).map(|cli| cli.args)
}

#[test]
fn command_lines() {
    for good in [
        "get k",
        "get k --json --hex",
        "--pd-addr a:1,b:2 put k v --ttl 90s",
        "put k --value-file -",
        "del --prefix p --yes",
        "put k v --expect-absent",
        "del k --raw --expect v",
        "data compact --store 1 --store 4",
        "upgrade --json",
        "upgrade finish --yes --wait 10m",
        "scan",
        "scan --start a --end b --limit 5 --reverse --keys-only",
        "scan --prefix p --keyspace 7",
        "store",
        "store 4 --timeout 300ms",
        "region",
        "region 7",
        "region --key k",
        "region --split-at k --txn",
        "placement rule set a/b --start k --txn",
        "member",
        "safe-to-stop db-1 --wait 10m",
        "debug tso",
        "txn --keyspace 7 --hex",
        "txn --retry",
        "get k --txn --meta",
        "put k v --txn --ttl 90s",
        "del k --txn",
        "del --txn --prefix p --yes",
        "scan --txn --meta --keys-only",
        "apply if-exists k add k -1 --json",
        "apply -- put k -v",
        "outcome t1-7-450-6b-00000000",
    ] {
        assert!(parse(good).is_ok(), "{good}: {}", parse(good).expect_err("bad"));
    }
    for bad in [
        "",
        "get",
        "put k",
        "put k v --value-file f",
        "get k --txn --raw",
        "promote --yes",
        "scan a b",
        "put k v --ttl 5",
        "scan a --prefix p",
        "region 7 --key k",
        "store x",
        "safe-to-stop",
        "debug tso --timeout 5",
        "get k --raw --meta",
        "scan --raw --meta",
        "apply",
        "outcome",
    ] {
        assert!(parse(bad).is_err(), "{bad}");
    }
}

/// Ends a command whose reader has left, and which prints `rows` before it finds its negative result.
fn exit_code_without_reader(command: &str, rows: usize) -> ExitCode {
    let (_, writer) = io::pipe().expect("a pipe");
    let pipe = Pipe(writer, parse(command).expect(command).command.if_output_closes());
    let mut out = Output::new(io::BufWriter::new(pipe), false, Form::Escaped);
    let printed = (0..rows).try_for_each(|row| out.row(vec![("row", row.into())]));
    finish(printed.map(|()| false).map_err(Into::into), out).expect("no error")
}

#[test]
fn only_a_stream_of_data_stops_at_a_closed_pipe() {
    for command in ["scan", "watch --prefix p"] {
        assert_eq!(exit_code_without_reader(command, 100_000), ExitCode::SUCCESS, "{command}");
    }
    for command in ["txn", "status", "unsafe-recover --yes", "backup verify /backups"] {
        assert_eq!(exit_code_without_reader(command, 100_000), ExitCode::from(1), "{command}");
    }
}

#[test]
fn a_closed_pipe_does_not_hide_a_negative_result() {
    assert_eq!(exit_code_without_reader("scan", 1), ExitCode::from(1));
}

#[test]
fn a_full_disk_and_a_broken_connection_are_errors() {
    for kind in [io::ErrorKind::StorageFull, io::ErrorKind::BrokenPipe] {
        let out = Output::new(Vec::new(), false, Form::Escaped);
        assert!(finish(Err(io::Error::from(kind).into()), out).is_err(), "{kind}");
    }
}

#[tokio::test]
async fn an_unreachable_cluster_is_told_with_its_address() {
    let args = parse("get k --pd-addr 127.0.0.1:1 --timeout 100ms").expect("good");
    let error = run(args, |_| unreachable!("only offline commands load settings"))
        .await
        .expect_err("nobody listens on port 1");
    let text = format!("{error:#}");
    assert!(
        text.contains("http://127.0.0.1:1") && text.contains("check that the cluster is running"),
        "{text}"
    );
}

#[tokio::test]
async fn a_destructive_command_rejects_a_keyspace_that_cannot_limit_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let prune = format!("backup prune {} --keep 1d", directory.path().display());
    let pd = test_pd::TestPd::start().await;
    for line in [prune.as_str(), "gc remove name"] {
        let args = parse(&format!("{line} --yes --keyspace shop --pd-addr {}", pd.address)).expect(line);
        let error = run(args, |_| unreachable!("only offline commands load settings"))
            .await
            .expect_err(line);
        assert!(error.to_string().contains("omit --keyspace"), "{error}");
    }
}
