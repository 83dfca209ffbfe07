use clap::Parser;
use proptest::prelude::*;

use super::*;

#[derive(Parser)]
struct Cli {
    #[command(flatten)]
    options: ReadOptions,
}

fn read(input: impl AsRef<[u8]>, flags: &str) -> anyhow::Result<Vec<Record>> {
    let cli = Cli::try_parse_from(["import"].into_iter().chain(flags.split_whitespace()))?;
    let mut reader = Reader::new(input.as_ref(), cli.options)?;
    std::iter::from_fn(|| reader.next_row().transpose())
        .map(|next| Ok(next?.record))
        .collect()
}

fn print(records: &[Record], format: Format, hex: bool) -> String {
    super::print(records, Kind::Txn, WallTime(0), format, hex)
}

/// Returns a record as an export has it.
fn exported(key: impl Into<Bytes>, value: impl Into<Bytes>, expires_at_ms: u64) -> Record {
    Record {
        expires_at: Expiry::from_ms(expires_at_ms),
        ..record(key, value, 0)
    }
}

fn record(key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: u64) -> Record {
    Record {
        key: key.into(),
        value: value.into(),
        ttl: (ttl > 0).then(|| Duration::from_secs(ttl)),
        expires_at: base::expiry::Expiry::NEVER,
    }
}

#[test]
fn files_are_read_as_people_save_them() {
    let expected = [record("a", "007", 0), record("é", "x,y", 60)];
    for (text, flags) in [
        ("key,value,ttl\na,007,\né,\"x,y\",60", ""),
        ("KEY;Value;TTL\r\na;007\r\né;x,y;60,00\r\n", ""),
        ("ttl\tvalue\tkey\r0\t007\ta\r1m\tx,y\té\r", ""),
        (
            "sep=|\n\"Users, 2024\n\n|key|value|note|ttl||\n1|a|007|n|||\n||||\n \n2|é|x,y||60.0\n",
            "--ignore-column Note --ignore-column=",
        ),
        ("key , value, ttl\na , 007,\né, \"x,y\" , 60\n", "--trim"),
        ("a;007;\né;x,y;60\n", "--no-header"),
        ("key:value:ttl\n61:303037\nc3a9:782c79:60\n", "--separator : --encoding hex"),
        (
            "\n{\"key\":\"a\",\"value\":\"007\",\"ttl\":null}\r\n{\"Key\":\"é\",\"Value\":\"x,y\",\"TTL\":60}",
            "",
        ),
    ] {
        for text in [text.to_owned(), format!("\u{feff}{text}")] {
            let utf16 = |to_bytes: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(to_bytes).collect();
            for bytes in [text.as_bytes().to_vec(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
                assert_eq!(read(bytes, flags).expect(&text), expected, "{text}");
            }
        }
    }
    assert_eq!(
        read(b"key,value\n\xe9,\x80", "--charset windows-1252").unwrap(),
        [record("é", "€", 0)]
    );
}

#[test]
fn skipped_and_suspicious_parts_are_reported() {
    let mut reader = Reader::new(&b"Users\nkey,value\na,1\nTotal,1\n"[..], ReadOptions::default()).unwrap();
    while reader.next_row().unwrap().is_some() {}
    let expected = [
        "skipped line 1 above the header: \"Users\"",
        "line 4 looks like a total row, but is treated as data",
    ];
    assert_eq!(reader.warnings, expected);
}

#[test]
fn a_key_can_be_a_tuple() {
    let expected = record(client::tuple::pack(("user", 42)), "Ada", 0);
    assert_eq!(
        read(r#"{"key": ["user", 42], "value": "Ada"}"#, "").unwrap(),
        std::slice::from_ref(&expected)
    );
    let options = ReadOptions {
        has_tuples: true,
        ..ReadOptions::default()
    };
    let mut reader = Reader::new(&b"key;value\n('user', 42);Ada\n"[..], options).unwrap();
    assert_eq!(reader.next_row().unwrap().unwrap().record, expected);
}

#[test]
fn the_ttl_of_a_raw_key_is_exported_as_a_time() {
    let text = super::print(&[record("a", "1", 60)], Kind::Raw, WallTime(1500), Format::Csv, false);
    assert_eq!(text, "a,1,1970-01-01T00:01:01.500Z,,raw\n");
}

#[test]
fn values_stay_text() {
    for value in ["1.10", "1e3", "18446744073709551617", "true", r#"{"b": [1.0]}"#] {
        assert_eq!(
            read(format!(r#"{{"key": 1, "value": {value}}}"#), "").unwrap(),
            [record("1", value, 0)]
        );
    }
    for value in ["1.10", " a ", r"C:\new", "'=1", "5\" disk", "NULL", ""] {
        assert_eq!(read(format!("key,value\n1,{value}\n"), "").unwrap(), [record("1", value, 0)]);
    }
}

#[test]
fn errors_name_the_line_and_the_cause() {
    let cases: &[(&[u8], &str, &str)] = &[
        (b"\na,1\n", "", "line 2: expected a header"),
        (b"key,value,Value\n", "", "line 1: the column `value` appears twice"),
        (b"key,value,TTL (ms)\n", "", "line 1: the column \"ttl (ms)\" is none of"),
        (b"key,value,expires\n", "", "line 1: the column \"expires\" is none of"),
        (b",key,value\n0,a,1\n", "", "line 2: field 1 is in a column without a name"),
        (b"Users\na,1\nkey,value\nb,2\n", "", "line 2 is above the header"),
        (
            b"key,value,expires_at\na,1,2026-12-28 14:03\n",
            "",
            "line 2: invalid expires_at",
        ),
        (b"key,value,ttl,expires_at\na,1,5,7\n", "", "line 2: the row has both"),
        (br#"{"key":["a",1.5],"value":"1"}"#, "", "line 1: invalid key"),
        (
            b"key,value\r\na,\"1\r\n2\"\r\nb,1,5\r\n",
            "",
            "line 4: expected 2 fields, found 3",
        ),
        (b"key,value\na;1\n", "", "line 2: expected a key and a value"),
        (b"key,value\na,\"1\nb,2\n", "", "line 2: the quote that opens field 2"),
        (b"key,value\na,\"1\nb,\"2\"\n", "", "line 2: field 2 continues"),
        (b"key,value\n,1\n", "", "line 2: the key is empty"),
        (b"key,value\na,1\nkey,value\n", "", "line 3: the header is repeated"),
        (b"key, value\na, 1\n", "", "line 2: the header and this row have spaces"),
        (b"key,value\na,1\nb,\xe9\n", "", "line 3: the text is not valid UTF-8"),
        (b"key,value,ttl\na,1,1.000\n", "", "line 2: invalid ttl \"1.000\""),
        (b"key,value,ttl\na,1,-1\n", "", "line 2: invalid ttl"),
        (b"key,value,encoding\n61,6,hex\n", "", "line 2: invalid value"),
        (b"key,value,ttl\na,1,\nb,2", "", "line 3: the file ends in the middle"),
        (b"a;1,5\n", "--no-header", "line 1: the separator could be"),
        (b"a,1\nb,1,5\n", "--no-header", "line 2: expected 2 fields"),
        (br#"{"key":"a","value":null}"#, "", "line 1: `value` is missing"),
        (br#"{"key":"a","value":"1","tll":5}"#, "", "unknown field `tll`"),
        (b"[]", "--format jsonl", "convert an array"),
        (b"PK\x03\x04", "", "save it as CSV"),
    ];
    for (input, flags, expected) in cases {
        let error = format!("{:#}", read(input, flags).expect_err(expected));
        assert!(error.contains(expected), "expected {expected:?} in {error:?}");
    }
}

#[test]
fn characters_and_line_ends_can_span_blocks() {
    for length in lines::BLOCK_BYTES - 20..lines::BLOCK_BYTES - 10 {
        let value = "x".repeat(length) + "€";
        let text = format!("key,value\r\na,{value}\r\n");
        assert!(read(&text, "").unwrap() == [record("a", value, 0)]);
        assert_eq!(read(text + "b", "").unwrap_err().to_string(), "line 3");
    }
}

#[test]
fn a_cut_export_never_yields_a_wrong_record() {
    for last in [exported("key", "1500", 3600), record(&b"k\xff"[..], "a,\"b\"\nc", 0)] {
        let records = [record("a", "1", 0), last];
        for (format, hex) in [(Format::Csv, false), (Format::Csv, true), (Format::Jsonl, false)] {
            let text = header(format).to_owned() + &print(&records, format, hex);
            for length in 0..text.len() {
                let found = read(&text.as_bytes()[..length], "").unwrap_or_default();
                assert!(records.starts_with(&found), "{:?} gives {found:?}", &text[..length]);
            }
        }
    }
}

#[test]
fn an_endless_line_is_rejected() {
    let error = Reader::new(std::io::repeat(b'x'), ReadOptions::default()).err().unwrap();
    assert_eq!(error.to_string(), "line 1: the line exceeds 96MiB");
}

#[test]
fn exported_cells_are_not_formulas() {
    for (text, cell, encoding) in [
        ("=1+1", r"\x3d1+1", "escaped"),
        ("+é", r"\x2bé", "escaped"),
        ("-1+1", r"\x2d1+1", "escaped"),
        ("\t@A1", r"\t\x40A1", "escaped"),
        (" =1", r#"" \x3d1""#, "escaped"),
        ("a;=1", r#""a;\x3d1""#, "escaped"),
        ("-1.5", "-1.5", ""),
        ("a=b@c", "a=b@c", ""),
    ] {
        assert_eq!(
            print(&[record(text, text, 0)], Format::Csv, false),
            format!("{cell},{cell},,{encoding},txn\n")
        );
    }
}

fn awkward_bytes() -> impl Strategy<Value = Vec<u8>> {
    let text = "([-=,;|\"\\\\ \t\r\n\u{feff}é1x{]|key|value){0,6}".prop_map(String::into_bytes);
    prop_oneof![3 => text, 1 => prop::collection::vec(any::<u8>(), 0..12)]
}

proptest! {
    #[test]
    fn any_bytes_survive_a_round_trip(rows in prop::collection::vec((awkward_bytes(), awkward_bytes(), 0..3u64), 0..20)) {
        let records: Vec<Record> = rows.into_iter().map(|(key, value, expiry)| exported(key, value, expiry)).collect();
        for format in [Format::Csv, Format::Jsonl] {
            for hex in [false, true] {
                let text = header(format).to_owned() + &print(&records, format, hex);
                prop_assert_eq!(&read(text, "").unwrap(), &records);
            }
        }
    }

    #[test]
    fn any_rows_parse_or_name_a_line(parts in prop::collection::vec(awkward_bytes(), 0..6), flags in "(--trim)?") {
        if let Err(error) = read([csv::HEADER.as_bytes(), &parts.concat()].concat(), &flags) {
            prop_assert!(error.to_string().starts_with("line "), "{}", error);
        }
    }
}
