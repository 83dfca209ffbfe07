//! Batches, request flags, binary forms, and the functions that have no recorded results.

use super::*;

#[test]
fn signatures_are_sorted_by_number() {
    assert!(SIGNATURES.is_sorted_by(|a, b| a.number < b.number));
}

#[test]
fn invalid_expressions_are_rejected_on_build() {
    for (pb, message) in [
        (
            Expr {
                sig: 99_999,
                ..call("PI", [])
            },
            "function signature 99999",
        ),
        (Expr { tp: 77, ..int(1) }, "expression type 77"),
        (Expr { val: vec![1], ..int(1) }, "expected 8 bytes"),
        (call("PlusInt", [int(1)]), "does not take 1 arguments"),
        (call("JsonObjectSig", [string("key")]), "does not take 1 arguments"),
        (call("VecDimsSig", [int(1)]), "cast from Int to Vector"),
        (Expr::column(3, &field_type(EvalType::Int)), "column reference 3"),
    ] {
        let error = Expression::build(&pb, &[], &Context::default()).err().expect(message);
        assert!(error.message().contains(message), "{error}");
    }
}

#[test]
fn branches_run_only_for_the_selected_rows_that_reach_them() {
    let schema = [field_type(EvalType::Int)];
    let mut columns = [Column::new(EvalType::Int)];
    for value in [Some(4), Some(0), Some(1), None, Some(20), Some(3)] {
        columns[0].push(Value::from(value).as_ref());
    }
    let x = || Expr::column(0, &schema[0]);
    let quotient = || call("IntDivideInt", [int(12), x()]);
    let kept = |pb: Expr| {
        let (ctx, mut rows) = (&mut Context::default(), vec![0, 1, 3, 4, 5]);
        Expression::build(&pb, &schema, ctx)?
            .filter(ctx, &columns, &mut rows)
            .map(|()| rows)
    };
    assert_eq!(kept(quotient()).unwrap_err().code(), 1365);
    assert_eq!(kept(call("LogicalAnd", [x(), quotient()])).unwrap(), [0, 5]);
    assert_eq!(
        kept(call("LogicalOr", [call("UnaryNotInt", [x()]), quotient()])).unwrap(),
        [0, 1, 5]
    );
    assert_eq!(kept(call("IfInt", [x(), quotient(), int(1)])).unwrap(), [0, 1, 3, 5]);
    assert_eq!(kept(call("CoalesceInt", [x(), quotient(), int(1)])).unwrap(), [0, 3, 4, 5]);
    assert_eq!(
        kept(call("Elt", [x(), quotient(), int(0), int(1), quotient()])).unwrap(),
        [0, 5]
    );
    assert_eq!(kept(call("InInt", [x(), int(20), int(1), int(0)])).unwrap(), [1, 4]);
}

#[test]
fn the_field_of_a_time_is_null_in_the_rows_where_its_argument_fails() {
    let schema = [field_type(EvalType::Int)];
    let mut columns = [Column::new(EvalType::Int)];
    [1, 0, 1].into_iter().for_each(|divisor| columns[0].push_int(divisor));
    for function in ["Hour", "Minute", "Second", "MicroSecond"] {
        let quotient = call("IntDivideInt", [int(10203), Expr::column(0, &schema[0])]);
        let pb = call("IntIsNull", [call(function, [call("CastIntAsDuration", [quotient])])]);
        let (ctx, mut rows) = (&mut Context::default(), vec![0, 1, 2]);
        let expression = Expression::build(&pb, &schema, ctx).unwrap();
        expression.filter(ctx, &columns, &mut rows).unwrap();
        assert_eq!(rows, [1], "{function}");
    }
}

#[test]
fn an_interval_that_wraps_around_is_rounded() {
    let arguments = ["2038-01-19 08:59:07", "6148914691236517206", "SECOND_MICROSECOND"].map(string);
    let sum = eval(&mut Context::default(), &call("AddDateStringString", arguments));
    assert_eq!(sum, Ok("2232-11-26 08:50:38.236518".into()));
}

#[test]
fn a_regular_expression_has_no_unicode_escape() {
    let matches = |pattern| {
        eval(
            &mut Context::default(),
            &call("RegexpLikeSig", [string("A"), string(pattern)]),
        )
    };
    assert_eq!(matches(r"\x{41}"), Ok(Value::Int(1)));
    assert!(matches(r"\u0041").is_err());
}

#[test]
fn flags_decide_whether_truncation_fails_warns_or_passes() {
    for (flags, expected, warnings) in [
        (0, Err(1292), 0),
        (Context::TRUNCATION_WARNS, Ok(12), 1),
        (Context::IGNORE_TRUNCATION, Ok(12), 0),
    ] {
        let ctx = &mut Context::new(flags, TimeZone::utc());
        let result = eval(ctx, &call("CastStringAsInt", [string("12x")])).map_err(|error| error.code());
        assert_eq!((result, ctx.warning_count()), (expected.map(Value::Int), warnings));
    }
}

#[test]
fn a_cast_in_a_union_clamps_negative_values() {
    let unsigned = FieldType {
        flag: FieldType::UNSIGNED,
        ..field_type(EvalType::Int)
    };
    let cast = Expr::call("CastIntAsInt", vec![int(-1)], &unsigned).unwrap();
    assert_eq!(
        eval(&mut Context::default(), &Expr { val: vec![8, 1], ..cast }),
        Ok(Value::Int(0))
    );
}

#[test]
fn functions_without_recorded_results() {
    let ctx = &mut select_context("Asia/Kathmandu");
    ctx.fixed_clock = Some(1_700_000_000_125_000);
    let gbk = FieldType {
        charset: Charset::Gbk,
        ..field_type(EvalType::Bytes)
    };
    let decoded = Expr::call("FromBinary", vec![string(b"\xD6\xD0")], &gbk).unwrap();
    for (pb, expected) in [
        (call("PI", []), "3.141592653589793"),
        (call("SysDateWithoutFsp", []), "2023-11-15 03:58:20"),
        (call("SysDateWithFsp", [int(2)]), "2023-11-15 03:58:20.13"),
        (call("UUIDTimestamp", [call("UUID", [])]), "1700000000.125000"),
        (call("EQString", [call("UUID", []), call("UUID", [])]), "0"),
        (call("CeilIntToDec", [int(-3)]), "-3"),
        (call("FloorIntToDec", [int(3)]), "3"),
        (call("PeriodAdd", [int(6912), int(2)]), "207002"),
        (call("PeriodDiff", [int(202401), int(7001)]), "648"),
        (decoded.clone(), "中"),
        (call("HexStrArg", [call("ToBinary", [decoded])]), "D6D0"),
    ] {
        assert_eq!(eval(ctx, &call("Concat", [pb])), Ok(expected.into()));
    }
    let invalid = call("FromBinary", [string(b"\xFF")]);
    assert_eq!(eval(ctx, &invalid).unwrap_err().code(), 3854);
    assert_eq!(eval(ctx, &call("CastStringAsString", [invalid])), Ok(Value::Null));
}

#[test]
fn the_collation_decides_whether_like_counts_bytes_or_characters() {
    for (id, matches) in [(-46, true), (46, true), (-309, false), (-63, false)] {
        let result = FieldType {
            collation: Collation::from_id(id).unwrap(),
            ..field_type(EvalType::Int)
        };
        let like = Expr::call("LikeSig", vec![string("中"), string("_"), int(92)], &result).unwrap();
        assert_eq!(eval(&mut Context::default(), &like), Ok(matches.into()), "collation {id}");
    }
}

#[test]
fn binary_forms() {
    let (decimal, mut bytes) = ("-258.03".parse::<Decimal>().unwrap(), Vec::new());
    decimal.encode(&mut bytes);
    assert_eq!(bytes, [5, 2, 0x7E, 0xFD, 0xFC]);
    assert_eq!(
        decimal.to_chunk()[..12],
        [[3, 2, 2, 1], 258u32.to_le_bytes(), 30_000_000u32.to_le_bytes()].concat()
    );

    let packed = (2024 * 13 + 2) << 46 | 29 << 41 | 1 << 36 | 2 << 30 | 3 << 24 | 400_000;
    let time = Time::from_packed(packed, TimeKind::DateTime, 1).unwrap();
    assert_eq!(
        (time.to_string().as_str(), time.to_packed()),
        ("2024-02-29 01:02:03.4", packed)
    );

    let document = json::parse(&mut Context::default(), r#"{"a": true}"#).unwrap();
    assert_eq!(document, [1, 1, 0, 0, 0, 20, 0, 0, 0, 19, 0, 0, 0, 1, 0, 4, 1, 0, 0, 0, b'a']);
}

#[test]
fn a_negative_zero_product_keeps_only_its_displayed_digits() {
    for (dividend, product) in [(-1, "0.0000"), (1, "0.000000000")] {
        let quotient = Decimal::from(dividend).checked_div(&3.into(), 4).unwrap();
        assert_eq!(quotient.checked_mul(&Decimal::ZERO).unwrap().to_string(), product);
    }
}

#[test]
fn a_truncated_json_string_overflows_unless_its_prefix_is_an_integer() {
    for (text, code) in [
        ("12.5x", 1690),
        ("-1e2x", 1690),
        ("99999999999999999999x", 1690),
        ("-12x", 1292),
        ("x", 1292),
    ] {
        let cast = call("CastJsonAsInt", [call("CastStringAsJson", [string(format!("{text:?}"))])]);
        assert_eq!(eval(&mut Context::default(), &cast).unwrap_err().code(), code, "{text}");
    }
}

#[test]
fn short_decimals_round_trip_in_every_layout() {
    for (precision, scale) in (1..=20).flat_map(|precision| (0..=precision).map(move |scale| (precision, scale))) {
        let max = 10i128.pow(precision.into()) - 1;
        for coefficient in [0, 1, -1, max / 7, -max / 7, max, -max] {
            let (value, mut bytes) = (Decimal::from_scaled(coefficient, scale), Vec::new());
            value.encode_as(precision, scale, &mut bytes).unwrap();
            assert_eq!(Decimal::decode(&mut bytes.as_slice()), Ok(value));
            assert_eq!(
                Decimal::decode_short(&bytes),
                (bytes.len() <= 10 && scale <= 9).then_some(value)
            );
            bytes[2] = 0xFF;
            assert!(Decimal::decode(&mut bytes.as_slice()).is_err(), "{bytes:?}");
            assert_eq!(Decimal::decode_short(&bytes), None);
        }
    }
}

#[test]
fn rounding_reaches_the_year_10000() {
    let mut ctx = select_context("UTC");
    let precise = FieldType {
        decimal: 6,
        ..field_type(EvalType::Time)
    };
    let last = || Expr::call("CastStringAsTime", vec![string("9999-12-31 23:59:59.999999")], &precise).unwrap();
    let document = call("CastTimeAsJson", [call("CastTimeAsTime", [last()])]);
    let text = eval(&mut ctx, &call("CastJsonAsString", [document]));
    assert_eq!(text, Ok(r#""10000-01-01 00:00:00.000000""#.into()));
    let number = eval(&mut ctx, &call("CastTimeAsInt", [last()]));
    assert_eq!(number, Ok(Value::Int(100_000_101_000_000)));
}

#[test]
fn predicates_compare_a_json_integer_with_a_double_as_tidb_does() {
    let parsed = |text: &str| call("CastStringAsJson", [string(text)]);
    let cases = [
        ("1234567890123456789", "1.234567890123456789e18", 1),
        ("[1]", "[1.000000001]", 1),
        ("1", "1.0000001", 0),
        ("1.0", "1.000000001", 0),
        ("1234567890123456789", "1234567890123456788", 0),
    ];
    for (a, b, expected) in cases {
        let calls = [
            call("EQJson", [parsed(a), parsed(b)]),
            call("NullEQJson", [parsed(b), parsed(a)]),
            call("InJson", [parsed(a), parsed("0"), parsed(b)]),
            call("JsonContainsSig", [parsed(a), parsed(b)]),
            call("JsonMemberOfSig", [parsed(a), parsed(&format!("[{b}]"))]),
        ];
        for pb in calls {
            assert_eq!(
                eval(&mut Context::default(), &pb),
                Ok(Value::Int(expected)),
                "{a}, {b}: {}",
                pb.sig
            );
        }
    }
}

#[test]
fn a_repetition_of_a_repetition_is_an_error() {
    let search = |pattern| {
        eval(
            &mut Context::default(),
            &call("RegexpLikeSig", [string("a*"), string(pattern)]),
        )
    };
    for pattern in ["a**", "a+*", "a*+", "a???", "a{1}{1}", "a{1,2}?*"] {
        assert_eq!(search(pattern).map_err(|error| error.code()), Err(1139), "{pattern}");
    }
    for pattern in ["a*?", "a??", "a{1}?", "(a*)*", "[**]", r"a\**", "a*{?", r"\Q*\E*", "(?i)A"] {
        assert_eq!(search(pattern), Ok(Value::Int(1)), "{pattern}");
    }
}

#[test]
fn date_arithmetic_on_a_decimal_beyond_bigint_is_an_overflow() {
    let sum = call("AddDateDecimalInt", [string("9223372036854775808"), int(1), string("DAY")]);
    assert_eq!(eval(&mut select_context("UTC"), &sum).unwrap_err().code(), 1690);
}

#[test]
fn a_cast_to_the_same_precision_does_not_round_hidden_digits() {
    let mut ctx = select_context("UTC");
    ctx.fixed_clock = Some(0);
    let last = Duration::from_nanos(86_399_999_999_000);
    let time = call(
        "CastDurationAsTime",
        [Expr::constant(ValueRef::Duration(last), &field_type(EvalType::Duration))],
    );
    assert_eq!(
        eval(&mut ctx, &call("CastTimeAsString", [time])),
        Ok("1970-01-01 23:59:59".into())
    );
}

#[test]
fn a_cast_to_an_integer_drops_hidden_digits() {
    let ctx = &mut select_context("UTC");
    let time = Time::parse(ctx, "2024-01-31 12:00:00.5", TimeKind::DateTime, 1).unwrap();
    let json = || {
        call(
            "CastTimeAsJson",
            [Expr::constant(ValueRef::Time(time), &field_type(EvalType::Time))],
        )
    };
    let in_seconds = |name, eval_type| {
        let target = FieldType {
            decimal: 0,
            ..field_type(eval_type)
        };
        Expr::call(name, vec![json()], &target).unwrap()
    };
    let of_time = call("CastTimeAsInt", [in_seconds("CastJsonAsTime", EvalType::Time)]);
    let of_duration = call("CastDurationAsInt", [in_seconds("CastJsonAsDuration", EvalType::Duration)]);
    assert_eq!(
        [eval(ctx, &of_time), eval(ctx, &of_duration)],
        [20_240_131_120_000, 120_000].map(|number| Ok(Value::Int(number)))
    );
}

#[test]
fn a_float_is_rounded_for_an_aggregate_but_not_for_a_filter() {
    let ctx = &mut select_context("UTC");
    let float = |text| Expr::call("CastStringAsReal", vec![string(text)], &FieldType::new(SqlType::Float)).unwrap();
    assert_eq!(eval(ctx, &float("0.015")), Ok(Value::Real(0.015f32.into())));
    let (tiny, mut rows) = (Expression::build(&float("1e-50"), &[], ctx).unwrap(), vec![0]);
    tiny.filter(ctx, &[], &mut rows).unwrap();
    assert_eq!(rows, [0]);
}

#[test]
fn a_negative_zero_is_not_a_time() {
    let time = call("CastRealAsTime", [call("CastStringAsReal", [string("-0")])]);
    assert_eq!(eval(&mut select_context("UTC"), &time), Ok(Value::Null));
}

#[test]
fn a_time_leaves_room_for_65_more_digits_in_a_product() {
    let nines = Expr::constant(
        ValueRef::Decimal(&"9".repeat(65).parse().unwrap()),
        &field_type(EvalType::Decimal),
    );
    let time = call("CastTimeAsDecimal", [call("CastIntAsTime", [int(20_240_131_120_000)])]);
    let product = call("Concat", [call("MultiplyDecimal", [nines, time])]);
    let expected = format!("20240131119999{}79759868880000", "9".repeat(51));
    assert_eq!(eval(&mut select_context("UTC"), &product), Ok(expected.as_str().into()));
}

#[test]
fn edge_cases_follow_tidb_and_not_mysql() {
    let decimal = |text: &str| Expr::constant(ValueRef::Decimal(&text.parse().unwrap()), &field_type(EvalType::Decimal));
    let long = format!("{}.{}", "9".repeat(18), "9".repeat(30));
    let date_sum = |amount: &str, unit: &str| call("AddDateStringString", [string("2024-01-01"), string(amount), string(unit)]);
    let failing_time = call("CastIntAsTime", [call("PlusInt", [int(i64::MAX), int(1)])]);
    for (pb, expected) in [
        (call("MinusInt", [int(0), int(i64::MIN)]), "-9223372036854775808"),
        (call("Log10", [string("1e15")]), "14.999999999999998"),
        (
            call("CastStringAsJson", [string(r#"{"\udc00": "\\ud800\ud83d\ude00\ud83d"}"#)]),
            r#"{"�": "\\ud800😀�"}"#,
        ),
        (call("IntIsNull", [call("UnixTimestampInt", [failing_time])]), "1"),
        (date_sum("2635249153387078803", "WEEK"), "2024-01-06"),
        (date_sum("9223372036854775807:0", "HOUR_MINUTE"), "2023-12-31 23:00:00"),
        (
            call("MultiplyDecimal", [decimal(&long), decimal(&long)]),
            "999999999999999999999999999999999998.9999999990000000000000000000000",
        ),
    ] {
        assert_eq!(eval(&mut select_context("UTC"), &call("Concat", [pb])), Ok(expected.into()));
    }
}
