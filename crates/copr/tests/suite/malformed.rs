//! Invalid requests and corrupt data give errors, never panics.

use copr::tipb::{AnalyzeType, ColumnInfo, DagRequest, ExecType, Executor, Expr, SelectResponse};
use copr::{Kind, Paging};
use copr_expr::tipb::ExprType;
use copr_expr::{SqlType, json, vector};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::analyze::{column_request, index_request, sampling};
use crate::fixture::*;

const ROUNDS: usize = 20_000;

#[test]
fn invalid_plans_are_rejected_before_reading() {
    let scan = || table_scan(order_columns());
    let grouped = |function: Expr| aggregation(ExecType::Aggregation, vec![function], vec![]);
    let count = || aggregate(ExprType::Count, col(0), SqlType::LongLong);
    let cases = [
        (vec![], "no executors"),
        (vec![limit(1)], "instead of a scan"),
        (vec![scan(), scan()], "follows another executor"),
        (
            vec![
                scan(),
                Executor {
                    tp: 7,
                    ..Default::default()
                },
            ],
            "executor type 7",
        ),
        (vec![scan(), executor(ExecType::TopN, |_| {})], "lacks its parameters"),
        (
            vec![scan(), executor(ExecType::IndexLookUp, |_| {})],
            "intermediate output channel",
        ),
        (
            vec![
                scan(),
                selection(Expr {
                    sig: 999_999,
                    ..call("EQInt", vec![])
                }),
            ],
            "999999",
        ),
        (vec![scan(), selection(col(4))], "column reference 4"),
        (vec![scan(), grouped(Expr { tp: 3007, ..count() })], "aggregate function 3007"),
        (
            vec![
                scan(),
                grouped(Expr {
                    has_distinct: true,
                    ..count()
                }),
            ],
            "DISTINCT",
        ),
        (vec![table_scan(vec![])], "output offset 0"),
        (vec![table_scan(vec![ColumnInfo { tp: 99, ..handle() }])], "column type 99"),
        (vec![scan(); 65], "64 executors"),
    ];
    for (executors, expected) in cases {
        let error = job(Kind::Dag, &plan(executors, 1).encode_to_vec(), Paging::default())
            .err()
            .expect(expected);
        assert!(error.message().contains(expected), "{error} lacks {expected}");
    }
}

#[test]
fn restored_padding_counts_against_the_memory_limit() {
    let value = [&[0, 125, 1][..], &row(&[(1, Some(&u64::MAX.to_le_bytes()))])].concat();
    let response = respond(
        &plan(vec![index_scan(vec![text(1, 46)])], 1),
        &vec![(index_key(&[key_text("a")]), value)],
    );
    assert!(response.error.expect("too large").msg.contains("memory"));
}

fn mutate(rng: &mut SmallRng, bytes: &mut Vec<u8>) {
    for _ in 0..rng.random_range(1..4) {
        let Some(last) = bytes.len().checked_sub(1) else { return };
        let at = rng.random_range(0..=last);
        match rng.random_range(0..12) {
            0 => bytes.truncate(at),
            1 => bytes.insert(at, rng.random()),
            2 => drop(bytes.remove(at)),
            3..6 => bytes[at] = rng.random_range(0..12),
            6..9 => bytes[at] ^= 1 << rng.random_range(0..8),
            _ => bytes[at] = rng.random(),
        }
    }
}

/// Asserts that the mutations reach both outcomes, so that they neither fail at the first byte nor change nothing.
fn check_outcomes(mut succeeds: impl FnMut(&mut SmallRng) -> bool) {
    let mut rng = SmallRng::seed_from_u64(7);
    let successes = (0..ROUNDS).filter(|_| succeeds(&mut rng)).count();
    assert!(
        (ROUNDS / 50..ROUNDS - ROUNDS / 50).contains(&successes),
        "{successes} of {ROUNDS}"
    );
}

fn succeeds(kind: Kind, data: &[u8], pairs: &Pairs) -> bool {
    execute(kind, data, pairs, Paging::default())
        .is_ok_and(|output| kind != Kind::Dag || SelectResponse::decode(&output.data[..]).expect("a response").error.is_none())
}

/// A column of each type, and a row with a value for each in both formats.
fn all_types() -> (Vec<ColumnInfo>, [Vec<u8>; 2]) {
    let document = json::parse(&mut Default::default(), r#"{"a": [1, "b", null]}"#).expect("valid");
    let time = ((2024u64 * 13 + 7) << 46 | 1 << 41).to_be_bytes();
    let reversed = time.into_iter().rev().collect();
    let same = |tp, flag: u8, cell: Vec<u8>| (tp, [vec![flag], cell.clone()].concat(), cell);
    let values = [
        (SqlType::Long, compact_int(-3), vec![0xFD]),
        (SqlType::Enum, vec![9, 1], vec![1]),
        (SqlType::Set, vec![9, 3], vec![3]),
        (SqlType::Bit, vec![9, 3], vec![3]),
        (SqlType::Duration, compact_int(1000), vec![0xE8, 3]),
        (SqlType::Timestamp, [&[4][..], &time].concat(), reversed),
        (SqlType::VarChar, key_text("more than one group"), b"text".to_vec()),
        same(SqlType::Float, 5, ordered(1 << 62).into()),
        same(SqlType::Decimal, 6, decimal(-123_456_789_012, 20, 4)),
        same(SqlType::Json, 10, document),
        same(SqlType::Vector, 20, vector::encode(&[1.0, 2.0])),
    ];
    let numbered = || values.iter().zip(1u32..);
    let info = |id: u32, tp| ColumnInfo {
        elems: vec!["a".into(), "b".into()],
        ..column(id.into(), tp)
    };
    let format_1 = numbered().flat_map(|((_, datum, _), id)| [compact_int(id.into()), datum.clone()].concat());
    let cells: Vec<_> = numbered().map(|((_, _, cell), id)| (id, Some(&cell[..]))).collect();
    (
        numbered().map(|((tp, ..), id)| info(id, *tp)).collect(),
        [format_1.collect(), row(&cells)],
    )
}

fn encoded(executors: Vec<Executor>, width: usize, encode_type: i32) -> Vec<u8> {
    let time_zone_name = "America/New_York".into();
    DagRequest {
        encode_type,
        time_zone_name,
        ..plan(executors, width as u32)
    }
    .encode_to_vec()
}

#[test]
fn corrupt_rows_do_not_panic() {
    let (mut columns, values) = all_types();
    columns.push(handle());
    let keys = (0..columns.len()).map(|index| by(index, false)).collect();
    let executors = vec![table_scan(columns.clone()), top_n(keys, 5, vec![])];
    let requests = [0, 1].map(|encode_type| encoded(executors.clone(), columns.len(), encode_type));
    let intact: Pairs = values.map(|value| (row_key(&ordered(1)), value)).into();
    assert!(requests.iter().all(|request| succeeds(Kind::Dag, request, &intact)));
    check_outcomes(|rng| {
        let mut pairs = intact.clone();
        let (key, value) = &mut pairs[rng.random_range(0..2)];
        let target = if rng.random_ratio(1, 8) { key } else { value };
        mutate(rng, target);
        succeeds(Kind::Dag, &requests[rng.random_range(0..2)], &pairs)
    });
}

#[test]
fn corrupt_index_entries_do_not_panic() {
    let columns = vec![
        text(1, 45),
        text(2, 46),
        column(3, SqlType::Long),
        column(-3, SqlType::LongLong),
    ];
    let requests = [
        (Kind::Dag, encoded(vec![index_scan(columns)], 4, 1)),
        (Kind::Analyze, index_request(AnalyzeType::Index, 2).encode_to_vec()),
    ];
    let (datums, partition) = ([key_text("\0A"), key_text("c")].concat(), [&[126][..], &ordered(90)].concat());
    let restored = row(&[(1, Some(b"a")), (2, Some(&[1]))]);
    let intact = vec![
        (
            index_key(std::slice::from_ref(&datums)),
            [&[0, 125, 1, 127, 0, 9][..], &key_int(4), &partition, &restored].concat(),
        ),
        (
            index_key(std::slice::from_ref(&datums)),
            [&[8][..], &partition, &restored, &[1; 8]].concat(),
        ),
        (index_key(&[datums, partition, key_int(4)]), b"0".to_vec()),
    ];
    assert!(requests.iter().all(|(kind, request)| succeeds(*kind, request, &intact)));
    check_outcomes(|rng| {
        let (mut key, mut value) = intact[rng.random_range(0..3)].clone();
        let target = if rng.random() { &mut key } else { &mut value };
        mutate(rng, target);
        let (kind, request) = &requests[rng.random_range(0..2)];
        succeeds(*kind, request, &vec![(key, value)])
    });
}

#[test]
fn corrupt_requests_do_not_panic() {
    let (columns, values) = all_types();
    let typed: Pairs = values.map(|value| (row_key(&ordered(1)), value)).into();
    let functions = [
        ExprType::Avg,
        ExprType::Max,
        ExprType::SumInt,
        ExprType::AggBitXor,
        ExprType::First,
    ];
    let functions = || {
        functions
            .iter()
            .zip(0..)
            .map(|(&function, index)| aggregate(function, col(index), SqlType::Decimal))
            .collect()
    };
    let filter = || selection(call("LTInt", vec![col(0), int(3)]));
    let scan = || table_scan(columns.clone());
    let requests = [
        (
            Kind::Dag,
            encoded(
                vec![
                    scan(),
                    filter(),
                    aggregation(ExecType::Aggregation, functions(), vec![col(8), col(9)]),
                ],
                8,
                1,
            ),
            &typed,
        ),
        (
            Kind::Dag,
            encoded(
                vec![scan(), aggregation(ExecType::StreamAgg, functions(), vec![col(6)]), limit(2)],
                7,
                0,
            ),
            &typed,
        ),
        (
            Kind::Dag,
            encoded(
                vec![
                    scan(),
                    filter(),
                    top_n(vec![by(5, true)], 1, vec![by(1, false)]),
                    projection(vec![col(3)]),
                ],
                1,
                1,
            ),
            &typed,
        ),
        (Kind::Analyze, sampling(2, 0.5).encode_to_vec(), &orders(4)),
        (
            Kind::Analyze,
            column_request(AnalyzeType::Column, order_columns()).encode_to_vec(),
            &orders(4),
        ),
        (
            Kind::Analyze,
            index_request(AnalyzeType::CommonHandle, 1).encode_to_vec(),
            &vec![(row_key(&key_int(1)), Vec::new())],
        ),
    ];
    assert!(requests.iter().all(|(kind, request, pairs)| succeeds(*kind, request, pairs)));
    check_outcomes(|rng| {
        let (kind, mut request, pairs) = requests[rng.random_range(0..requests.len())].clone();
        mutate(rng, &mut request);
        succeeds(kind, &request, pairs)
    });
}

#[test]
fn fuzz_seeds_are_valid_inputs() {
    let targets = [
        ("request", copr::fuzz::request as fn(&[u8]) -> _),
        ("function", copr::fuzz::function),
    ];
    for (name, target) in targets {
        for seed in std::fs::read_dir(format!("{}/../../fuzz/seeds/copr_{name}", env!("CARGO_MANIFEST_DIR"))).unwrap() {
            let path = seed.unwrap().path();
            assert!(target(&std::fs::read(&path).unwrap()).is_some(), "{}", path.display());
        }
    }
}
