//! Values at the edges of each type's range, and of the syntax that functions parse.

use copr_expr::{Context, Decimal, Duration, EvalType, Time, TimeKind, Value, json, vector};

pub const UNITS: &str = "YEAR;QUARTER;MONTH;YEAR_MONTH;WEEK;DAY;HOUR;SECOND;MICROSECOND;DAY_MICROSECOND;HOUR_MINUTE";
pub const PATHS: &str = r#"$;$.a;$.a.a;$."";$[0];$[1];$[last];$[last - 4294967295];$[4294967295];$[0 to last];$.*;$[*];$**.a"#;
pub const PATTERNS: &str = r"a;a*;(a)|(b);^$;\b;.;(?s).*;\pL{3};[^a];\x{10FFFF};%;_;%a%;\;\0\1;i;ms";

const INTEGERS: &str = "0;1;-1;2;6;7;10;12;13;36;-36;59;60;63;64;65;69;70;92;99;100;101;255;256;366;838;839;9999;10000;\
    691231;700101;991231;999912;3652424;3652425;8385959;-8385959;8385960;99991231;2147483647;-2147483648;4294967295;4294967296;\
    32536771199;32536771200;691231235959;99991231235959;100000101000000;9223372036854775807;-9223372036854775807;\
    -9223372036854775808";
const FRACTIONS: &str = "0.0;-0.0;0.5;-0.5;0.0000005;0.9999995;59.9999995;8385959.9999999;-8385959.9999999;101.5;\
    32536771199.9999999;20240229235959.9999999;99991231235959.9999999;99991231235959.5;9223372036854775807.5;\
    -9223372036854775808.5;18446744073709551615;18446744073709551615.5;170141183460469231731687303715884105727;\
    -170141183460469231731687303715884105728;1e-30;1e-81;1e80";
const REALS: &str = "5e-324;2.2250738585072014e-308;3.4028235e38;3.5e38;1e81;1.7976931348623157e308;-1.7976931348623157e308";
const WORDS: &str = "; ;a;A ;ß;İ;ǅ;😀;\u{10FFFF};\0;-;+;.;1e;1e400;1e-400;1e99999999999999999999;0e-99999999999999999999;0x1F;zz;\
    %Y %y %M %b %D %j %W %a;%U %u %V %v %X %x;%H %h %p %f %r %;1 2:3:4.5;-99999999999999999999:1;\
    ffffffff-ffff-1fff-bfff-ffffffffffff;ffffffff-ffff-7fff-bfff-ffffffffffff;00000000-0000-6000-8000-000000000000";
const TIME_TEXTS: &str = "0000-00-00;0000-01-01 00:00:00+14:00;0001-01-01;2024-02-30;2024-00-00 23:59:59.9999999;9999-12-31;\
    9999-12-31 23:59:59.9999999;9999-12-31 23:59:59-14:00;10000-01-01;9223372036854775807-1-1 1:1:1.9999999;\
    2024-03-31 01:59:59.9999999;838:59:59.9999999;-838:59:59;9223372036854775807 23:59:59";
const DOCUMENTS: &str = r#"null;true;0;-0.0;1e308;5e-324;9223372036854775807;-9223372036854775808;18446744073709551615;"";"1e400";
    "9999-12-31 23:59:59.9999999";"838:59:59";"\u0000😀";[];{};[[]];[1, "a", null];{"": {}};{"a": {"a": [1, 1.0]}}"#;

/// Returns the values of a type, without NULL.
pub fn of(eval_type: EvalType) -> Vec<Value> {
    let numbers = || INTEGERS.split(';').chain(FRACTIONS.split(';'));
    match eval_type {
        EvalType::Int => INTEGERS.split(';').map(|text| Value::Int(text.parse().unwrap())).collect(),
        EvalType::Real => {
            let texts = numbers().chain(REALS.split(';'));
            texts.map(|text| Value::Real(text.parse().unwrap())).collect()
        }
        EvalType::Decimal => {
            let widest = [(65, 0), (35, 30), (81, 0), (72, 9)].map(|(whole, scale)| "9".repeat(whole) + "." + &"9".repeat(scale));
            let widest = widest.into_iter().flat_map(|text| [format!("-{text}"), text]);
            let texts = numbers().map(str::to_owned).chain(widest);
            texts.map(|text| text.parse::<Decimal>().unwrap().into()).collect()
        }
        EvalType::Bytes => {
            let lists = [WORDS, WORDS, TIME_TEXTS, TIME_TEXTS, FRACTIONS, REALS, DOCUMENTS];
            let texts = lists.into_iter().flat_map(|list| list.split(';')).map(Value::from);
            let invalid: [&[u8]; 4] = [b"\xff", b"a\xe4\xb8", b"\x81\x30\x81", b"\xff\xff\xff\xff\0"];
            texts.chain(invalid.map(Value::from)).collect()
        }
        EvalType::Time => times(),
        EvalType::Duration => {
            let second = 1_000_000_000;
            let max = 839 * 3600 * second - second;
            let nanos = [0, 1000, second / 2, 86_400 * second - 1000, max - 1000, max];
            let signed = nanos.into_iter().flat_map(|nanos| [nanos, -nanos]);
            signed.map(|nanos| Duration::from_nanos(nanos).into()).collect()
        }
        EvalType::Json => {
            let deepest = "[".repeat(100) + "1" + &"]".repeat(100);
            let parse = |text| Value::Json(json::parse(&mut Context::default(), text).unwrap());
            DOCUMENTS.split(';').chain([deepest.as_str()]).map(parse).collect()
        }
        EvalType::Vector => {
            let vectors: [&[f32]; 5] = [&[], &[0.0, -0.0], &[1.0, 2.0], &[f32::MAX, f32::MIN], &[f32::MIN_POSITIVE; 2]];
            vectors.map(|elements| Value::Vector(vector::encode(elements))).into()
        }
    }
}

fn times() -> Vec<Value> {
    // The dates include invalid ones, the limits of a timestamp, and a day on which Berlin skips 02:00 to 03:00.
    let dates: [(u64, u64, u64); 12] = [
        (0, 0, 0),
        (0, 1, 1),
        (0, 2, 29),
        (1, 1, 1),
        (1970, 1, 1),
        (2024, 0, 0),
        (2024, 2, 31),
        (2024, 3, 31),
        (2038, 1, 19),
        (3001, 1, 18),
        (9999, 12, 0),
        (9999, 12, 31),
    ];
    let last_of_hour = |hour: u64| hour << 36 | 59 << 30 | 59 << 24 | 999_999;
    let mut times = Vec::new();
    for (year, month, day) in dates {
        for clock in [0, last_of_hour(1), last_of_hour(23)] {
            let packed = (year * 13 + month) << 46 | day << 41 | clock;
            times.push(Time::from_packed(packed, TimeKind::DateTime, 6).unwrap().into());
        }
    }
    times
}
