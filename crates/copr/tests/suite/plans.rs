//! The executors, paging, summaries, warnings and errors.

use std::cmp::Reverse;

use copr::tipb::{self, DagRequest, ExecType, Executor, SelectResponse};
use copr::{Kind, Paging};
use copr_expr::tipb::ExprType;
use copr_expr::{Context, SqlType};
use prost::Message;

use crate::fixture::*;

fn scan() -> Executor {
    table_scan(order_columns())
}

fn ids(ids: impl IntoIterator<Item = i64>) -> Vec<String> {
    ids.into_iter().map(|id| id.to_string()).collect()
}

fn count() -> tipb::Expr {
    aggregate(ExprType::Count, int(1), SqlType::LongLong)
}

#[test]
fn selection_keeps_the_columns_of_a_row_together() {
    let found = query(
        vec![scan(), selection(call("GTInt", vec![col(1), int(78)]))],
        4,
        &orders(3000),
    );
    let expected = (0..3000).filter(|&id| quantity(id) > Some(78)).map(|id| {
        let (quantity, city) = (quantity(id).expect("not NULL"), CITIES[id as usize % 4]);
        format!("{id} {quantity} '{city}' {}.{:02}", id / 100, id % 100)
    });
    assert_eq!(found, expected.collect::<Vec<_>>());
    assert!(found.len() > 20);
}

#[test]
fn unused_columns_and_rejected_rows_are_not_decoded() {
    let mut pairs = orders(3);
    pairs[1].1 = row(&[(2, Some(&[5])), (3, None), (4, Some(b"not a decimal"))]);
    assert_eq!(query(vec![scan()], 2, &pairs), ["0 -20", "1 5", "2 54"]);
    let others = selection(call("NEInt", vec![col(1), int(5)]));
    assert_eq!(
        query(vec![scan(), others], 4, &pairs),
        ["0 -20 'Oslo' 0.00", "2 54 'OSLO ' 0.02"]
    );
    assert!(respond(&plan(vec![scan()], 4), &pairs).error.is_some());

    let is_key_only =
        |width| job(Kind::Dag, &plan(vec![scan()], width).encode_to_vec(), Paging::default()).map(|job| job.access().key_only);
    assert_eq!((is_key_only(1), is_key_only(2)), (Ok(true), Ok(false)));
}

#[test]
fn projection_computes_columns() {
    let sum = projection(vec![call("PlusInt", vec![col(0), col(1)]), col(2)]);
    let late = selection(call("GTInt", vec![col(0), int(2)]));
    assert_eq!(query(vec![scan(), late, sum], 2, &orders(5)), ["-7 'Bern'", "NULL 'Oslo'"]);
}

#[test]
fn aggregates_ignore_nulls() {
    let functions = vec![
        aggregate(ExprType::Count, col(1), SqlType::LongLong),
        aggregate(ExprType::Sum, col(1), SqlType::Decimal),
        aggregate(ExprType::Sum, col(0), SqlType::Double),
        aggregate(ExprType::SumInt, col(1), SqlType::LongLong),
        aggregate(ExprType::Avg, col(3), SqlType::Decimal),
        aggregate(ExprType::Min, col(1), SqlType::Long),
        aggregate(ExprType::Max, col(2), SqlType::VarChar),
        aggregate(ExprType::First, col(2), SqlType::VarChar),
        aggregate(ExprType::AggBitAnd, col(1), SqlType::LongLong),
        aggregate(ExprType::AggBitOr, col(0), SqlType::LongLong),
        aggregate(ExprType::AggBitXor, col(0), SqlType::LongLong),
    ];
    let run = |pairs: &Pairs| {
        query(
            vec![scan(), aggregation(ExecType::StreamAgg, functions.clone(), vec![])],
            12,
            pairs,
        )
    };
    assert_eq!(run(&orders(5)), ["4 41 10.0 41 5 0.10 -20 'Rome' 'Oslo' 0u 7u 4u"]);
    assert_eq!(
        run(&orders(5).split_off(4)),
        ["0 NULL 4.0 NULL 1 0.04 NULL 'Oslo' 'Oslo' 18446744073709551615u 4u 4u"]
    );
    assert_eq!(run(&orders(0)), [""; 0]);
}

#[test]
fn integer_sums_exceed_64_bits_only_as_decimals() {
    let pairs = (0..2)
        .map(|id| (row_key(&ordered(id)), row(&[(2, Some(&i64::MAX.to_le_bytes()))])))
        .collect();
    let sum = |function, tp| {
        vec![
            scan(),
            aggregation(ExecType::Aggregation, vec![aggregate(function, col(1), tp)], vec![]),
        ]
    };
    assert_eq!(
        query(sum(ExprType::Sum, SqlType::Decimal), 1, &pairs),
        ["18446744073709551614"]
    );
    let response = respond(&plan(sum(ExprType::SumInt, SqlType::LongLong), 1), &pairs);
    assert_eq!(response.error.map(|error| error.code), Some(1690));
}

#[test]
fn a_sum_of_doubles_overflows_to_infinity() {
    let largest = (f64::MAX.to_bits() | 1 << 63).to_be_bytes();
    let pairs = (0..2)
        .map(|id| (row_key(&ordered(id)), row(&[(2, Some(&largest))])))
        .collect();
    let sum = aggregate(ExprType::Sum, col(0), SqlType::Double);
    let executors = vec![
        table_scan(vec![column(2, SqlType::Double)]),
        aggregation(ExecType::Aggregation, vec![sum], vec![]),
    ];
    assert_eq!(query(executors, 1, &pairs), ["inf"]);
}

#[test]
fn min_and_max_compare_enums_by_name() {
    let columns = vec![tipb::ColumnInfo {
        elems: vec!["z".into(), "a".into()],
        ..column(2, SqlType::Enum)
    }];
    let pairs = (1..3)
        .map(|id| (row_key(&ordered(id)), row(&[(2, Some(&[id as u8]))])))
        .collect();
    let functions = [ExprType::Min, ExprType::Max].map(|function| aggregate(function, col(0), SqlType::Enum));
    let executors = vec![
        table_scan(columns),
        aggregation(ExecType::Aggregation, functions.into(), vec![]),
    ];
    assert_eq!(query(executors, 2, &pairs), ["2u 1u"]);
}

#[test]
fn hash_aggregation_groups_by_collation() {
    let grouped = aggregation(ExecType::Aggregation, vec![count()], vec![col(2)]);
    assert_eq!(
        query(vec![scan(), grouped], 2, &orders(4000)),
        ["2000 'Oslo'", "1000 'Rome'", "1000 'Bern'"]
    );
}

#[test]
fn groups_continue_across_batches() {
    for tp in [ExecType::StreamAgg, ExecType::Aggregation] {
        let grouped = aggregation(tp, vec![count()], vec![call("IntDivideInt", vec![col(0), int(7)])]);
        let expected: Vec<_> = (0..500).map(|group| format!("7 {group}")).collect();
        assert_eq!(query(vec![scan(), grouped], 2, &orders(3500)), expected);
    }
}

#[test]
fn top_n_agrees_with_a_stable_sort() {
    let pairs = orders(3000);
    for limit in [0, 1, 50, 1500, u64::MAX] {
        let mut expected: Vec<i64> = (0..3000).collect();
        expected.sort_by_key(|&id| (Reverse(quantity(id)), [1, 2, 1, 0][id as usize % 4]));
        expected.truncate(limit as usize);
        let first = top_n(vec![by(1, true), by(2, false)], limit, vec![]);
        assert_eq!(query(vec![scan(), first], 1, &pairs), ids(expected), "limit {limit}");
    }
}

#[test]
fn limits_apply_to_each_partition() {
    let hundreds = call("IntDivideInt", vec![col(0), int(100)]);
    let partition_by = vec![tipb::ByItem {
        expr: Some(hundreds),
        desc: false,
    }];
    let last = top_n(vec![by(0, true)], 2, partition_by.clone());
    assert_eq!(
        query(vec![scan(), last], 1, &orders(2000)),
        ids((0..20).flat_map(|n| [n * 100 + 99, n * 100 + 98]))
    );
    let first = executor(ExecType::Limit, |it| {
        it.limit = Some(tipb::Limit {
            limit: 2,
            partition_by,
            ..Default::default()
        })
    });
    assert_eq!(
        query(vec![scan(), first], 1, &orders(2000)),
        ids((0..20).flat_map(|n| [n * 100, n * 100 + 1]))
    );
}

#[test]
fn a_limit_with_a_truncation_key_returns_its_last_run_whole() {
    for (count, expected) in [(0, 0), (1, 100), (100, 100), (101, 200)] {
        let mut first = limit(count);
        first.limit.as_mut().expect("set").truncate_key_expr = vec![call("IntDivideInt", vec![col(0), int(100)])];
        assert_eq!(query(vec![scan(), first], 1, &orders(1000)), ids(0..expected));
    }
}

#[test]
fn a_limit_stops_the_scan() {
    let mut reverse = scan();
    reverse.tbl_scan.as_mut().expect("set").desc = true;
    let paging = Paging {
        rows: 2,
        ..Paging::default()
    };
    let output = execute(
        Kind::Dag,
        &plan(vec![reverse, limit(3)], 1).encode_to_vec(),
        &orders(100),
        paging,
    )
    .expect("valid");
    assert_eq!((output.read_pairs, output.last_key), (3, None));
    assert_eq!(
        rows(&SelectResponse::decode(&output.data[..]).expect("valid").chunks, 1),
        ["99", "98", "97"]
    );
}

/// Returns the rows of each page.
fn pages(request: &DagRequest, mut pairs: &[(Vec<u8>, Vec<u8>)], paging: Paging) -> Vec<Vec<String>> {
    let mut pages = Vec::new();
    loop {
        let output = execute(Kind::Dag, &request.encode_to_vec(), pairs, paging).expect("valid");
        let response = SelectResponse::decode(&output.data[..]).expect("valid");
        assert_eq!(response.error, None);
        pages.push(rows(&response.chunks, request.output_offsets.len() as u32));
        let Some(last_key) = output.last_key else { return pages };
        pairs = &pairs[pairs.partition_point(|(key, _)| *key <= last_key)..];
    }
}

#[test]
fn pages_cover_each_row_once() {
    let by_rows = Paging {
        rows: 128,
        ..Paging::default()
    };
    let by_bytes = Paging {
        read_bytes: 10_000,
        ..Paging::default()
    };
    for paging in [by_rows, by_bytes] {
        let all = pages(&plan(vec![scan()], 1), &orders(3000), paging);
        assert!(all.len() > 2 && all[0].len() >= 128, "{paging:?}");
        assert_eq!(all.concat(), ids(0..3000));
    }
    let counted = plan(vec![scan(), aggregation(ExecType::StreamAgg, vec![count()], vec![])], 1);
    assert_eq!(pages(&counted, &orders(3000), by_rows), [["3000"]]);
    let counts = pages(&counted, &orders(3000), by_bytes).concat();
    assert_eq!(
        counts.iter().map(|count| count.parse::<i64>().expect("a count")).sum::<i64>(),
        3000
    );
}

#[test]
fn a_large_aggregation_ends_its_page_or_fails_at_the_memory_limit() {
    let pair = |id: i64| (row_key(&ordered(id)), row(&[(3, Some(format!("{id:2000}").as_bytes()))]));
    let pairs: Pairs = (0..(MEMORY_MAX / 2000) as i64).map(pair).collect();
    let grouped = aggregation(ExecType::Aggregation, vec![count()], vec![col(0)]);
    let request = plan(vec![table_scan(vec![text(3, 46)]), grouped], 1);
    let error = respond(&request, &pairs).error.expect("the groups do not fit");
    assert!(error.msg.contains("read-pool.request-memory"), "{error:?}");
    let paged = pages(
        &request,
        &pairs,
        Paging {
            rows: 50_000,
            ..Paging::default()
        },
    );
    assert_eq!(paged.concat(), vec!["1"; pairs.len()]);
}

#[test]
fn flags_decide_between_warnings_and_errors() {
    let mut request = plan(vec![scan(), projection(vec![call("IntDivideInt", vec![col(0), int(0)])])], 1);
    assert_eq!(respond(&request, &orders(5)).error.map(|error| error.code), Some(1365));
    (request.flags, request.max_warning_count) = (Context::DIVISION_BY_ZERO_WARNS, Some(2));
    let response = respond(&request, &orders(5));
    assert_eq!(rows(&response.chunks, 1), ["NULL"; 5]);
    assert_eq!(
        response.warnings.iter().map(|warning| warning.code).collect::<Vec<_>>(),
        [1365; 2]
    );
    assert_eq!(response.warning_count, Some(5));
}

fn produced_rows(response: &SelectResponse) -> Vec<u64> {
    assert!(
        response
            .execution_summaries
            .is_sorted_by_key(|summary| summary.time_processed_ns)
    );
    response
        .execution_summaries
        .iter()
        .filter_map(|summary| summary.num_produced_rows)
        .collect()
}

#[test]
fn summaries_count_the_rows_of_each_executor() {
    let small = selection(call("LTInt", vec![col(0), int(40)]));
    let mut request = plan(vec![scan(), small, top_n(vec![by(1, false)], 3, vec![])], 4);
    assert_eq!(produced_rows(&respond(&request, &orders(100))), [0; 0]);
    request.collect_execution_summaries = true;
    assert_eq!(produced_rows(&respond(&request, &orders(100))), [100, 40, 3]);
}

#[test]
fn index_lookup_returns_all_index_rows_to_tidb() {
    let pairs = (0..4)
        .map(|id| (index_key(&[key_int(id), key_int(id + 10)]), b"0".to_vec()))
        .collect();
    let index = index_scan(vec![column(2, SqlType::Long), handle()]);
    let request = DagRequest {
        intermediate_output_channels: vec![tipb::IntermediateOutputChannel {
            executor_idx: 3,
            output_offsets: vec![1],
        }],
        collect_execution_summaries: true,
        ..plan(vec![index, limit(3), scan(), executor(ExecType::IndexLookUp, |_| {})], 4)
    };
    let response = respond(&request, &pairs);
    assert_eq!((response.chunks.len(), response.intermediate_outputs.len()), (0, 1));
    assert_eq!(rows(&response.intermediate_outputs[0].chunks, 1), ["10", "11", "12"]);
    assert_eq!(produced_rows(&response), [3, 3, 0, 0]);
}
