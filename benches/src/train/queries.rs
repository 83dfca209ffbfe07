//! The coprocessor requests that TiDB would send for a table with one index: short ranges, full scans, `ANALYZE` and checksums.

use anyhow::{Context, Result, bail, ensure};
use client::TxnClient;
use copr::Kind;
use copr::tipb::{
    AnalyzeColumnsRequest, AnalyzeRequest, AnalyzeType, ChecksumRequest, DagRequest, EncodeType, ExecType, Executor, Expr,
    IndexScan, Limit, Projection, SelectResponse, Selection,
};
use copr_expr::tipb::ExprType;
use copr_expr::{Decimal, FieldType, SqlType, ValueRef};
use prost::Message;
use proto::coprocessor::{KeyRange, Request};
use proto::tikvpb::batch_commands_request::request::Cmd;
use proto::tikvpb::batch_commands_response::response::Cmd as Reply;

use super::TIMEOUT;
use super::wire::Leader;
use crate::copr::orders::Column::{City, Customer, Id, Placed, Price, Quantity};
use crate::copr::orders::{self, aggregate, aggregation, executor, plan, value};
use crate::process::wait_for;

const ROWS_PER_ROUND: u64 = 500;
const SHORT_ROWS: u64 = 100;
/// The size of TiDB's first page.
const PAGE_ROWS: u64 = 128;

/// Returns the key of a row or of its index entry. Both are in the order of the IDs.
type KeyOf = fn(u64) -> Vec<u8>;

pub async fn run(client: &TxnClient, rounds: u64) -> Result<()> {
    let plans = plans()?;
    for round in 0..rounds {
        let (first, end) = (round * ROWS_PER_ROUND, (round + 1) * ROWS_PER_ROUND);
        let pairs = (first..end).flat_map(|id| [(orders::key(id), orders::row(id)), (index_key(id), b"0".to_vec())]);
        client
            .write(
                pairs.map(|(key, value)| (key.into(), Some(value.into()))).collect(),
                Default::default(),
            )
            .await?;
        client.settled().await;

        let mut requests = Vec::new();
        for (key_of, plan) in &plans {
            let short = request(Kind::Dag, plan, *key_of, first / 2, first / 2 + SHORT_ROWS);
            requests.push(Request {
                paging_size: PAGE_ROWS,
                ..short
            });
            requests.extend(round.is_multiple_of(4).then(|| request(Kind::Dag, plan, *key_of, 0, end)));
        }
        requests.push(request(Kind::Analyze, &analyze(), orders::key, first, end));
        requests.push(request(Kind::Checksum, &ChecksumRequest::default(), orders::key, first, end));
        // The leader may move.
        wait_for("a round of queries", TIMEOUT, async || send(client, &requests).await).await?;
    }
    Ok(())
}

async fn send(client: &TxnClient, requests: &[Request]) -> Result<()> {
    let (leader, ts) = (Leader::of(client, orders::key(0)).await?, client.timestamp().await?);
    for request in requests {
        let addressed = Request {
            context: leader.context(),
            start_ts: ts.0,
            ..request.clone()
        };
        let data = match leader.send(Cmd::Coprocessor(addressed)).await? {
            Reply::Coprocessor(reply) if !reply.data.is_empty() => reply.data,
            other => bail!("unexpected response: {other:?}"),
        };
        if request.tp == Kind::Dag as i64 {
            let SelectResponse {
                error,
                execution_summaries,
                ..
            } = SelectResponse::decode(data)?;
            ensure!(error.is_none(), "a query failed: {error:?}");
            let last = execution_summaries.last().context("a response has no summaries")?;
            ensure!(last.num_produced_rows > Some(0), "a query returned no rows");
        }
    }
    Ok(())
}

fn request(kind: Kind, body: &impl Message, key_of: KeyOf, first: u64, end: u64) -> Request {
    let [start, end] = [first, end].map(|id| key_of(id).into());
    Request {
        tp: kind as i64,
        data: body.encode_to_vec().into(),
        ranges: vec![KeyRange { start, end }],
        ..Request::default()
    }
}

/// An entry of an index that is not unique: ten rows have the same value, and their IDs follow it.
fn index_key(id: u64) -> Vec<u8> {
    const INTEGER: &[u8] = &[3];
    let [table, index, indexed, id] = [orders::TABLE_ID, 1, id / 10, id].map(orders::ordered);
    [&b"t"[..], &table, b"_i", &index, INTEGER, &indexed, INTEGER, &id].concat()
}

fn plans() -> Result<Vec<(KeyOf, DagRequest)>> {
    let limit = || Executor {
        limit: Some(Limit {
            limit: 2000,
            ..Limit::default()
        }),
        ..executor(ExecType::Limit)
    };
    let mut newest_first = plan(vec![limit()], 0..6);
    newest_first.executors[0]
        .tbl_scan
        .as_mut()
        .expect("a plan starts with a scan")
        .desc = true;
    let as_datums = DagRequest {
        encode_type: EncodeType::Datum as i32,
        ..plan(vec![limit()], 0..6)
    };
    let mut of_table = vec![plan(vec![limit()], 0..6), newest_first, as_datums];
    of_table.extend(orders::queries().map(|(_, plan)| plan));
    of_table.extend(plans_with_expressions(limit())?);

    // The indexed column is the first of an index scan.
    let indexed = || Expr::column(0, &FieldType::new(SqlType::Long));
    let count = aggregation(
        vec![aggregate(ExprType::Count, indexed(), SqlType::LongLong)],
        vec![indexed()],
    );
    let of_index = [
        limit(),
        Executor {
            tp: ExecType::StreamAgg as i32,
            ..count
        },
    ]
    .map(|operator| {
        let columns = [Customer, Id].map(|column| orders::columns().remove(column as usize)).into();
        let mut plan = plan(vec![operator], 0..2);
        plan.executors[0] = Executor {
            idx_scan: Some(IndexScan { columns, desc: false }),
            ..executor(ExecType::IndexScan)
        };
        (index_key as KeyOf, plan)
    });
    let mut plans = Vec::from_iter(of_table.into_iter().map(|plan| (orders::key as KeyOf, plan)).chain(of_index));
    plans.iter_mut().for_each(|(_, plan)| plan.collect_execution_summaries = true);
    Ok(plans)
}

/// A report like TPC-H's first query, and a search by text.
fn plans_with_expressions(limit: Executor) -> Result<[DagRequest; 2]> {
    use SqlType::{Double, LongLong, VarChar};
    let call = |name, arguments: &[Expr], result| Expr::call(name, arguments.to_vec(), &FieldType::new(result));
    let int = |number| Expr::constant(ValueRef::Int(number), &FieldType::new(LongLong));
    let text = |text: &str| Expr::constant(ValueRef::Bytes(text.as_bytes()), &FieldType::new(VarChar));
    let cents = |cents| {
        Expr::constant(
            ValueRef::Decimal(&Decimal::from_scaled(cents, 2)),
            &FieldType::new(SqlType::Decimal),
        )
    };
    let filter = |conditions| Executor {
        selection: Some(Selection { conditions }),
        ..executor(ExecType::Selection)
    };

    let recent = filter(vec![
        call(
            "GETime",
            &[value(Placed), call("CastStringAsTime", &[text("2024-01-05")], SqlType::Date)?],
            LongLong,
        )?,
        call("GTDecimal", &[value(Price), cents(10_000)], LongLong)?,
    ]);
    let discounted = call("MinusDecimal", &[value(Price), cents(500)], SqlType::Decimal)?;
    let taxed = call("MultiplyDecimal", &[discounted, cents(108)], SqlType::Decimal)?;
    let totals = vec![
        aggregate(ExprType::Sum, taxed, SqlType::Decimal),
        aggregate(ExprType::Sum, call("CastIntAsReal", &[value(Quantity)], Double)?, Double),
        aggregate(ExprType::First, value(City), VarChar),
    ];
    let report = aggregation(totals, vec![value(Quantity), call("Year", &[value(Placed)], LongLong)?]);

    let either = [
        call("LikeSig", &[value(City), text("%y 1%"), int(b'\\'.into())], LongLong)?,
        call("InInt", &[value(Quantity), int(1), int(2), int(3), int(5), int(8)], LongLong)?,
    ];
    let matching = filter(vec![
        call("NEString", &[value(City), text("city 7")], LongLong)?,
        call("LogicalOr", &either, LongLong)?,
    ]);
    let exprs = vec![
        call("PlusInt", &[value(Id), value(Quantity)], LongLong)?,
        call("Concat", &[value(City), text(".")], VarChar)?,
    ];
    let projection = Executor {
        projection: Some(Projection { exprs }),
        ..executor(ExecType::Projection)
    };
    Ok([
        plan(vec![recent, report], 0..5),
        plan(vec![matching, projection, limit], 0..2),
    ])
}

fn analyze() -> AnalyzeRequest {
    let columns = AnalyzeColumnsRequest {
        bucket_size: 256,
        sketch_size: 10_000,
        sample_rate: 0.1,
        columns_info: orders::columns(),
        ..AnalyzeColumnsRequest::default()
    };
    AnalyzeRequest {
        tp: AnalyzeType::FullSampling as i32,
        col_req: Some(columns),
        idx_req: None,
    }
}
