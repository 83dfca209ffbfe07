//! Replays results that `tests/tidb/differential.py --record` took from TiDB's own evaluator.
//!
//! The first line of `expected.jsonl` holds the time zone and the clock. After it, an object names a signature with its types,
//! and each following array is one call: the arguments, the result or an error code, and any warning codes. A value is its SQL
//! text, or an array of bytes if it is not UTF-8.

use serde_json::Value as Json;

use super::*;

/// These take no column or never occur alone in a plan. `evaluation.rs` tests them.
const NOT_RECORDED: [&str; 10] = [
    "CeilIntToDec",
    "FloorIntToDec",
    "PI",
    "UUID",
    "SysDateWithFsp",
    "SysDateWithoutFsp",
    "PeriodAdd",
    "PeriodDiff",
    "ToBinary",
    "FromBinary",
];

#[test]
fn results_match_tidb() {
    let mut lines = include_str!("../expected.jsonl")
        .lines()
        .map(|line| line.parse::<Json>().unwrap());
    let settings = lines.next().unwrap();
    let mut ctx = select_context(settings["zone"].as_str().unwrap());
    ctx.fixed_clock = Some(settings["now"].as_i64().unwrap() * 1_000_000);
    let mut untested: Vec<_> = SIGNATURES.iter().map(|signature| signature.name).collect();
    let (mut header, mut failures) = (Json::Null, Vec::new());
    for line in lines {
        let Some(row) = line.as_array() else {
            header = line;
            continue;
        };
        let name = header["call"].as_str().unwrap();
        untested.retain(|&other| other != name);
        for as_constants in [false, true] {
            let actual = replay(&mut ctx, &header, &row[0], as_constants);
            let result_type = parse_type(&header["result"]);
            let mut warnings: Vec<_> = ctx.take_warnings().iter().map(Error::code).collect();
            warnings.sort();
            let agrees = match &actual {
                Ok(value) => !row[1].is_number() && is_equal(value, &row[1], &result_type) && row[2..] == warnings,
                Err(error) => row[1] == error.code(),
            };
            if !agrees {
                failures.push(format!("{header} {line}: got {actual:?} with warnings {warnings:?}"));
                break;
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(untested, NOT_RECORDED);
}

/// Passes the arguments as constants, or as the second row of columns.
fn replay(ctx: &mut Context, header: &Json, cells: &Json, as_constants: bool) -> Result<Value> {
    let schema: Vec<_> = header["args"].as_array().unwrap().iter().map(parse_type).collect();
    let (mut args, mut columns) = (Vec::new(), Vec::new());
    for (index, tp) in schema.iter().enumerate() {
        let value = parse_value(&cells[index], tp);
        let mut column = Column::new(tp.eval_type());
        column.push_null();
        column.push(value.as_ref());
        columns.push(column);
        args.push(match value {
            _ if !as_constants => Expr::column(index, tp),
            Value::Time(time) if tp.tp == SqlType::Timestamp => Expr::constant(ValueRef::Time(time.local_to_utc(&ctx.zone)?), tp),
            _ => Expr::constant(value.as_ref(), tp),
        });
    }
    let pb = Expr::call(header["call"].as_str().unwrap(), args, &parse_type(&header["result"]))?;
    Ok(Expression::build(&pb, &schema, ctx)?
        .eval(ctx, &columns, &[1])?
        .get(0)
        .to_value())
}

fn is_equal(actual: &Value, expected: &Json, tp: &FieldType) -> bool {
    match actual {
        Value::Null => expected.is_null(),
        Value::Decimal(value) => *expected == value.round(tp.decimal).to_string(),
        Value::Time(value) => *expected == value.to_string(),
        Value::Duration(value) => *expected == value.to_text(tp.fsp()),
        Value::Json(value) => *expected == json::to_text(value),
        Value::Real(value) => expected.as_str().is_some_and(|text| text.parse() == Ok(*value)),
        _ => *actual == parse_value(expected, tp),
    }
}

fn parse_type(text: &Json) -> FieldType {
    let words: Vec<_> = text.as_str().unwrap().split(['(', ')', ',', ' ']).collect();
    let numbers: Vec<i32> = words.iter().filter_map(|word| word.parse().ok()).chain([-1, -1]).collect();
    let tp = match words[0] {
        "int" | "bigint" => SqlType::LongLong,
        "varchar" | "varbinary" | "var_string" | "text" | "longtext" => SqlType::VarChar,
        "binary" => SqlType::String,
        "time" => SqlType::Duration,
        name => (0..256)
            .flat_map(SqlType::try_from)
            .find(|tp| format!("{tp:?}").eq_ignore_ascii_case(name))
            .expect(name),
    };
    let collate = match words[words.len() - 1] {
        "utf8mb4_bin" | "latin1_bin" => -46,
        "utf8mb4_0900_bin" => -309,
        "utf8mb4_general_ci" => -45,
        "utf8mb4_unicode_ci" => -224,
        "utf8mb4_0900_ai_ci" => -255,
        "gbk_bin" => -87,
        "gbk_chinese_ci" => -28,
        "gb18030_bin" => -249,
        "gb18030_chinese_ci" => -248,
        _ if tp == SqlType::Enum => -46,
        _ => -63,
    };
    let pb = tipb::FieldType {
        tp: tp as i32,
        flag: FieldType::PARSE_TO_JSON | if words.contains(&"unsigned") { FieldType::UNSIGNED } else { 0 },
        flen: numbers[0],
        decimal: if words[0].contains("time") {
            numbers[0].max(0)
        } else {
            numbers[1]
        },
        collate,
        elems: words
            .iter()
            .filter(|word| word.starts_with('\''))
            .map(|word| word.replace('\'', ""))
            .collect(),
        ..Default::default()
    };
    FieldType::from_pb(&pb).unwrap()
}

fn parse_value(cell: &Json, tp: &FieldType) -> Value {
    let bytes = match cell {
        Json::String(text) => text.clone().into_bytes(),
        Json::Array(bytes) => bytes.iter().map(|byte| byte.as_u64().unwrap() as u8).collect(),
        _ => return Value::Null,
    };
    let (text, ctx) = (&*String::from_utf8_lossy(&bytes), &mut select_context("UTC"));
    match tp.eval_type() {
        _ if tp.tp == SqlType::Bit => Value::Int(bytes.iter().fold(0, |bits, &byte| bits << 8 | i64::from(byte))),
        _ if tp.tp == SqlType::Enum => Value::Int(
            tp.elems
                .iter()
                .position(|name| name == text)
                .map_or(0, |index| index as i64 + 1),
        ),
        _ if tp.tp == SqlType::Float => Value::Real(text.parse::<f32>().unwrap().into()),
        EvalType::Int => Value::Int(text.parse::<i128>().unwrap() as i64),
        EvalType::Real => Value::Real(text.parse().unwrap()),
        EvalType::Decimal => text.parse::<Decimal>().unwrap().round(tp.decimal).into(),
        EvalType::Bytes => bytes.as_slice().into(),
        EvalType::Time => Time::parse(ctx, text, tp.time_kind(), tp.fsp()).unwrap().into(),
        EvalType::Duration => Duration::parse(ctx, text, tp.fsp()).unwrap().into(),
        EvalType::Json => Value::Json(json::parse(ctx, text).unwrap()),
        EvalType::Vector => Value::Vector(vector::encode(&serde_json::from_str::<Vec<f32>>(text).unwrap())),
    }
}
