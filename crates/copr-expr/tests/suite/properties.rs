//! Decoders and functions never panic, and values keep their invariants. `PROPTEST_CASES` sets the length of a run.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use prost::Message;

use super::*;

const COLLATION_IDS: &[i32] = &[-63, -46, -309, -45, -224, -255, -87, -28, -249, -248];

fn integer() -> impl Strategy<Value = i64> {
    prop_oneof![
        -3..40i64,
        select(&[i64::MIN, i64::MAX, 99_991_231_235_959, 20_240_229, 3_652_425][..]),
        any::<i64>()
    ]
}

fn decimal() -> impl Strategy<Value = Decimal> {
    let texts = prop_oneof![
        r"-?[0-9]{1,15}\.[0-9]{0,8}",
        r"-?[019]{1,45}\.[059]{0,36}",
        r"-?9{70,81}",
        r"\.0{60,80}1"
    ];
    texts.prop_map(|text| text.parse().unwrap())
}

fn text() -> impl Strategy<Value = Vec<u8>> {
    let structured = prop_oneof![
        "[aAáß😀 %_]{0,4}",
        r"[-+]?[0-9]{0,22}\.?[0-9]{0,9}(e-?[0-9]{1,25})?",
        "([0-9]{1,4}[-:. TZ+é]{0,2}){1,8}",
        r"(0000|9999|2024|9{18})-(00|01|12)-(00|01|31) (00|23):59:59\.9{0,8}(Z|[-+]1[04]:00)?",
        r#"\$(\.[ab*]|\[([01*]|last|0 to 2)\]|\*\*|\."\\?é"){0,4}"#,
        r"(\\[dWbQEpx01é]?|[-a.*|(){}\[\]^:,1é]){1,7}",
        "(%[a-zA-Z]){1,9}",
    ];
    prop_oneof![7 => structured.prop_map(String::into_bytes), 1 => vec(any::<u8>(), 0..9)]
}

fn document() -> impl Strategy<Value = Vec<u8>> {
    let texts = r#"null|true|-?[01](\.0|e300)?|900719925474099[23](\.0)?|"[0-9:é-]{0,9}""#.prop_recursive(3, 12, 3, |inner| {
        let array = vec(inner.clone(), 0..3).prop_map(|items| format!("[{}]", items.join(",")));
        prop_oneof![
            array,
            (inner.clone(), inner).prop_map(|(a, b)| format!(r#"{{"a":{a},"b":{b}}}"#))
        ]
    });
    texts.prop_map(|text| json::parse(&mut Context::default(), &text).unwrap())
}

fn time() -> impl Strategy<Value = Time> {
    let date = prop_oneof![0..1000u64, 0..130_000u64 << 5, Just((130_000 << 5) - 1)];
    let clock = select(&[0, 23 << 36 | 59 << 30 | 59 << 24 | 999_999][..]);
    let kind = select(&[TimeKind::Date, TimeKind::DateTime, TimeKind::Timestamp][..]);
    (date, clock, kind, 0..7u8).prop_map(|(date, clock, kind, fsp)| Time::from_packed(date << 41 | clock, kind, fsp).unwrap())
}

prop_compose! {
    /// One value of each type, in the order of `EvalType`.
    fn values()(
        ints in [integer(), integer()], real in prop_oneof![prop::num::f64::ANY, -70.0..70.0], decimal in decimal(),
        text in text(), time in time(), document in document(), elements in vec(any::<f32>(), 0..3),
    ) -> [Value; 8] {
        let (duration, vector) = (Duration::from_nanos(ints[1]), Value::Vector(vector::encode(&elements)));
        [ints[0].into(), real.into(), decimal.into(), text.into(), time.into(), duration.into(), Value::Json(document), vector]
    }
}

prop_compose! {
    /// One field type for each `EvalType`, with arbitrary attributes.
    fn field_types()(
        choice: Index, flag: u32, collate in select(COLLATION_IDS),
        sizes in vec(prop_oneof![-1..8, 0..100, Just(i32::MAX), Just(i32::MIN)], 2),
    ) -> [FieldType; 8] {
        let pb = tipb::FieldType { flag, flen: sizes[0], decimal: sizes[1], collate, elems: vec!["a".into()], ..Default::default() };
        let all: Vec<_> = (0..256).flat_map(|tp| FieldType::from_pb(&tipb::FieldType { tp, ..pb.clone() })).collect();
        std::array::from_fn(|eval_type| {
            let matching: Vec<_> = all.iter().filter(|tp| tp.eval_type() as usize == eval_type).collect();
            (*choice.get(&matching)).clone()
        })
    }
}

fn corrupt(mut bytes: Vec<u8>, changes: &[(Index, u8)]) -> Vec<u8> {
    changes.iter().for_each(|(index, byte)| *index.get_mut(&mut bytes) = *byte);
    bytes
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn every_function_returns_its_type_or_an_error(
        operands in vec((values(), field_types(), prop::bool::weighted(0.1)), 6), results in field_types(), arity: Index,
        flags: u64, increment: u8, unit in "YEAR|YEAR_MONTH|WEEK|SECOND|MICROSECOND|DAY_MICROSECOND|HOUR_MINUTE",
    ) {
        let mut ctx = Context::new(flags, TimeZone::from_request("Europe/Berlin", 0).unwrap());
        ctx.div_precision_increment = increment;
        for signature in SIGNATURES {
            let arities: Vec<_> = (0..=operands.len()).flat_map(|count| signature.arg_types(count)).collect();
            let (mut args, mut schema, mut columns) = (Vec::new(), Vec::new(), Vec::new());
            for (index, (&tp, (values, types, is_null))) in arity.get(&arities).iter().zip(&operands).enumerate() {
                let is_unit = (index == 2 && signature.name.contains("Date")) || (index, signature.name) == (0, "TimestampDiff");
                schema.push(types[tp as usize].clone());
                args.push(if is_unit { string(&unit) } else { Expr::column(index, &schema[index]) });
                columns.push(Column::new(tp));
                columns[index].push(if *is_null { ValueRef::Null } else { values[tp as usize].as_ref() });
            }
            let pb = Expr::call(signature.name, args, &results[signature.result as usize]).unwrap();
            if let Ok(result) = Expression::build(&pb, &schema, &ctx).unwrap().eval(&mut ctx, &columns, &[0]) {
                prop_assert_eq!((result.eval_type(), result.len()), (signature.result, 1));
                match result.get(0) {
                    ValueRef::Decimal(value) => {
                        let mut bytes = Vec::new();
                        value.encode(&mut bytes);
                        prop_assert_eq!(Decimal::decode(&mut bytes.as_slice()), Ok(value.round(30)));
                        prop_assert_eq!(value.to_chunk()[1], value.scale());
                    }
                    ValueRef::Json(document) => prop_assert_eq!(json::split(&mut &*document), Ok(document)),
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn corrupt_expressions_never_panic(values in values(), types in field_types(), changes in vec(any::<(Index, u8)>(), 32)) {
        for (value, tp) in values.iter().zip(&types) {
            let bytes = call("Concat", [Expr::constant(value.as_ref(), tp)]).encode_to_vec();
            for pb in changes.chunks(1).flat_map(|changes| Expr::decode(corrupt(bytes.clone(), changes).as_slice())) {
                let _ = eval(&mut select_context("UTC"), &pb);
                prop_assert_eq!(Expr::decode(pb.encode_to_vec().as_slice()), Ok(pb));
            }
        }
    }

    #[test]
    fn corrupt_json_is_rejected_or_readable(document in document(), changes in vec((any::<Index>(), 0..40u8), 64)) {
        for changes in changes.chunks(2) {
            if let Ok(accepted) = json::split(&mut corrupt(document.clone(), changes).as_slice()) {
                prop_assert!(!json::to_text(accepted).is_empty());
                prop_assert!(json::split(&mut &accepted[..accepted.len() - 1]).is_err());
            }
        }
    }

    #[test]
    fn json_text_round_trips(document in document()) {
        prop_assert_eq!(json::parse(&mut Context::default(), &json::to_text(&document)), Ok(document));
    }

    #[test]
    fn group_keys_agree_with_the_order(rows in vec(values(), 8), types in field_types()) {
        for (index, tp) in types.iter().enumerate().filter(|(_, tp)| tp.eval_type() != EvalType::Real) {
            let key = |value: ValueRef| {
                let mut key = Vec::new();
                value.write_group_key(tp, &mut key);
                key
            };
            for (a, b) in rows.iter().flat_map(|a| rows.iter().map(|b| (a[index].as_ref(), b[index].as_ref()))) {
                prop_assert_eq!(a.compare(b, tp), b.compare(a, tp).reverse());
                prop_assert_eq!(if tp.eval_type() == EvalType::Json { a == b } else { a.compare(b, tp).is_eq() }, key(a) == key(b));
                if let ValueRef::Decimal(value) = a {
                    prop_assert_eq!(key(a), key(ValueRef::Decimal(&value.round(81))));
                }
            }
        }
    }

    #[test]
    fn encoded_decimals_sort_as_bytes(a in decimal(), b in decimal(), precision in 30..=65u8, scale in 0..=30u8) {
        let (mut left, mut right) = (Vec::new(), Vec::new());
        if a.encode_as(precision, scale, &mut left).and(b.encode_as(precision, scale, &mut right)).is_ok() {
            prop_assert_eq!(left.cmp(&right), a.round(scale.into()).cmp(&b.round(scale.into())));
            prop_assert_eq!(Decimal::encoded_len(&left), Ok(left.len()));
            prop_assert!(Decimal::decode(&mut &left[..left.len() - 1]).is_err());
        }
    }
}
