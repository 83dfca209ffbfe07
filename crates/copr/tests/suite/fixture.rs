//! Builders for TiDB's keys, rows and plans, and a reader of responses. They share no code with the crate's codecs.

use std::convert::Infallible;

use base::codec;
use copr::tipb::{self, ColumnInfo, DagRequest, ExecType, Executor, Expr, SelectResponse};
use copr::{Failure, Job, Kind, Options, Output, Paging, Pair, Scan};
use copr_expr::tipb::ExprType;
use copr_expr::{Decimal, FieldType, SqlType, ValueRef};
use prost::Message;
use prost::encoding::{decode_varint, encode_varint};

pub type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

pub const TABLE_ID: i64 = 77;
pub const COMMIT_TS: u64 = 4242;
pub const MEMORY_MAX: usize = 8 << 20;

struct MemoryScan<'a>(Box<dyn Iterator<Item = &'a (Vec<u8>, Vec<u8>)> + 'a>, bool);

impl Scan for MemoryScan<'_> {
    type Error = Infallible;

    fn read(&mut self, visit: &mut dyn FnMut(Pair<'_>) -> bool) -> Result<bool, Infallible> {
        Ok(self.0.any(|(key, value)| {
            let value = if self.1 { &[] } else { &value[..] };
            !visit(Pair {
                key,
                value,
                commit_ts: COMMIT_TS,
            })
        }))
    }
}

pub fn job(kind: Kind, data: &[u8], paging: Paging) -> copr::Result<Job> {
    let options = Options {
        paging,
        memory_max: MEMORY_MAX,
        seed: 1,
        should_stop: None,
    };
    Job::new(kind, data, options)
}

pub fn execute(kind: Kind, data: &[u8], pairs: &[(Vec<u8>, Vec<u8>)], paging: Paging) -> copr::Result<Output> {
    let mut job = job(kind, data, paging)?;
    let access = job.access();
    let mut scan = MemoryScan(
        if access.reverse {
            Box::new(pairs.iter().rev())
        } else {
            Box::new(pairs.iter())
        },
        access.key_only,
    );
    loop {
        match job.step(&mut scan) {
            Ok(Some(output)) => return Ok(output),
            Ok(None) => {}
            Err(Failure::Request(error)) => return Err(error),
        }
    }
}

pub fn respond(request: &DagRequest, pairs: &Pairs) -> SelectResponse {
    let output = execute(Kind::Dag, &request.encode_to_vec(), pairs, Paging::default()).expect("the plan is valid");
    SelectResponse::decode(&output.data[..]).expect("a response")
}

/// Returns each row as its values, separated by spaces.
pub fn query(executors: Vec<Executor>, width: u32, pairs: &Pairs) -> Vec<String> {
    let response = respond(&plan(executors, width), pairs);
    assert_eq!(response.error, None);
    rows(&response.chunks, width)
}

pub fn rows(chunks: &[tipb::Chunk], width: u32) -> Vec<String> {
    let values: Vec<String> = chunks.iter().flat_map(|chunk| datums(&chunk.rows_data)).collect();
    values.chunks(width as usize).map(|row| row.join(" ")).collect()
}

pub fn datums(mut bytes: &[u8]) -> Vec<String> {
    let mut values = Vec::new();
    let input = &mut bytes;
    let signed = |input: &mut &[u8]| {
        decode_varint(input)
            .map(|n| (n >> 1) as i64 ^ -((n & 1) as i64))
            .expect("a varint")
    };
    let word =
        |input: &mut &[u8]| u64::from_be_bytes(input.split_off(..8).and_then(|word| word.try_into().ok()).expect("a word"));
    while let Some(flag) = input.split_off_first() {
        values.push(match flag {
            0 => "NULL".to_owned(),
            2 => {
                let len = signed(input) as usize;
                format!("'{}'", input.split_off(..len).expect("a string").escape_ascii())
            }
            4 => format!("{:#x}", word(input)),
            5 => format!("{:?}", f64::from_bits(word(input) ^ 1 << 63)),
            6 => Decimal::decode(input).expect("a decimal").to_string(),
            8 => signed(input).to_string(),
            9 => format!("{}u", decode_varint(input).expect("a varint")),
            _ => panic!("unexpected flag {flag}"),
        });
    }
    values
}

pub fn ordered(value: i64) -> [u8; 8] {
    (value ^ i64::MIN).to_be_bytes()
}

pub fn key_int(value: i64) -> Vec<u8> {
    [&[3][..], &ordered(value)].concat()
}

pub fn key_text(text: &str) -> Vec<u8> {
    [vec![1], codec::encode_bytes(text.as_bytes())].concat()
}

pub fn compact_int(value: i64) -> Vec<u8> {
    let mut out = vec![8];
    encode_varint((value << 1 ^ value >> 63) as u64, &mut out);
    out
}

pub fn row_key(handle: &[u8]) -> Vec<u8> {
    [b"t", &ordered(TABLE_ID)[..], b"_r", handle].concat()
}

pub fn index_key(datums: &[Vec<u8>]) -> Vec<u8> {
    [b"t", &ordered(TABLE_ID)[..], b"_i", &ordered(1), &datums.concat()].concat()
}

/// Encodes a row of format 2 from cells in the order of their IDs.
pub fn row(cells: &[(u32, Option<&[u8]>)]) -> Vec<u8> {
    let is_large = cells.iter().any(|(id, _)| *id > 255);
    let (id_bytes, end_bytes) = if is_large { (4, 4) } else { (1, 2) };
    let (present, nulls): (Vec<_>, Vec<_>) = cells.iter().copied().partition(|(_, cell)| cell.is_some());
    let mut out = vec![128, is_large.into(), present.len() as u8, 0, nulls.len() as u8, 0];
    present
        .iter()
        .chain(&nulls)
        .for_each(|(id, _)| out.extend(&id.to_le_bytes()[..id_bytes]));
    let mut data = Vec::<u8>::new();
    for cell in present.iter().filter_map(|(_, cell)| *cell) {
        data.extend(cell);
        out.extend(&data.len().to_le_bytes()[..end_bytes]);
    }
    [out, data].concat()
}

pub fn decimal(coefficient: i128, precision: u8, scale: u8) -> Vec<u8> {
    let mut out = Vec::new();
    Decimal::from_scaled(coefficient, scale)
        .encode_as(precision, scale, &mut out)
        .expect("it fits");
    out
}

pub fn column(column_id: i64, tp: SqlType) -> ColumnInfo {
    ColumnInfo {
        column_id,
        tp: tp as i32,
        collation: -63,
        column_len: -1,
        decimal: -1,
        ..Default::default()
    }
}

pub fn handle() -> ColumnInfo {
    ColumnInfo {
        pk_handle: true,
        ..column(-1, SqlType::LongLong)
    }
}

/// A `VARCHAR` with the given collation: 46 is `utf8mb4_bin`, and 45 is `utf8mb4_general_ci`.
pub fn text(column_id: i64, collation: i32) -> ColumnInfo {
    ColumnInfo {
        collation: -collation,
        ..column(column_id, SqlType::VarChar)
    }
}

/// The columns of [`orders`]: `id`, `quantity`, `city` and `price`.
pub fn order_columns() -> Vec<ColumnInfo> {
    let price = ColumnInfo {
        column_len: 10,
        decimal: 2,
        ..column(4, SqlType::Decimal)
    };
    vec![handle(), column(2, SqlType::Long), text(3, 45), price]
}

pub const CITIES: [&str; 4] = ["Oslo", "Rome", "OSLO ", "Bern"];

pub fn quantity(id: i64) -> Option<i64> {
    (id % 5 != 4).then_some(id * 37 % 101 - 20)
}

/// Rows with the IDs below `count`. The price is the ID in cents.
pub fn orders(count: i64) -> Pairs {
    let pair = |id: i64| {
        let quantity = quantity(id).map(|quantity| [quantity as u8]);
        let cells = [
            (2, quantity.as_ref().map(|bytes| &bytes[..])),
            (3, Some(CITIES[id as usize % 4].as_bytes())),
            (4, Some(&decimal(id.into(), 10, 2)[..])),
        ];
        (row_key(&ordered(id)), row(&cells))
    };
    (0..count).map(pair).collect()
}

pub fn plan(executors: Vec<Executor>, width: u32) -> DagRequest {
    DagRequest {
        executors,
        output_offsets: (0..width).collect(),
        ..Default::default()
    }
}

pub fn executor(tp: ExecType, fill: impl FnOnce(&mut Executor)) -> Executor {
    let mut executor = Executor {
        tp: tp as i32,
        ..Default::default()
    };
    fill(&mut executor);
    executor
}

pub fn table_scan(columns: Vec<ColumnInfo>) -> Executor {
    executor(ExecType::TableScan, |it| {
        it.tbl_scan = Some(tipb::TableScan {
            columns,
            ..Default::default()
        })
    })
}

pub fn index_scan(columns: Vec<ColumnInfo>) -> Executor {
    executor(ExecType::IndexScan, |it| {
        it.idx_scan = Some(tipb::IndexScan { columns, desc: false })
    })
}

pub fn selection(condition: Expr) -> Executor {
    executor(ExecType::Selection, |it| {
        it.selection = Some(tipb::Selection {
            conditions: vec![condition],
        })
    })
}

pub fn projection(exprs: Vec<Expr>) -> Executor {
    executor(ExecType::Projection, |it| it.projection = Some(tipb::Projection { exprs }))
}

pub fn aggregation(tp: ExecType, agg_func: Vec<Expr>, group_by: Vec<Expr>) -> Executor {
    executor(tp, |it| it.aggregation = Some(tipb::Aggregation { group_by, agg_func }))
}

pub fn limit(limit: u64) -> Executor {
    executor(ExecType::Limit, |it| {
        it.limit = Some(tipb::Limit {
            limit,
            ..Default::default()
        })
    })
}

pub fn top_n(order_by: Vec<tipb::ByItem>, limit: u64, partition_by: Vec<tipb::ByItem>) -> Executor {
    executor(ExecType::TopN, |it| {
        it.top_n = Some(tipb::TopN {
            order_by,
            limit,
            partition_by,
        })
    })
}

pub fn by(index: usize, desc: bool) -> tipb::ByItem {
    tipb::ByItem {
        expr: Some(col(index)),
        desc,
    }
}

/// A reference that takes its type from the schema.
pub fn col(index: usize) -> Expr {
    Expr::column(index, &FieldType::new(SqlType::Unspecified))
}

pub fn int(value: i64) -> Expr {
    Expr::constant(ValueRef::Int(value), &FieldType::new(SqlType::LongLong))
}

pub fn call(signature: &str, args: Vec<Expr>) -> Expr {
    Expr::call(signature, args, &FieldType::new(SqlType::LongLong)).expect("a known signature")
}

pub fn aggregate(function: ExprType, argument: Expr, result: SqlType) -> Expr {
    Expr {
        tp: function as i32,
        children: vec![argument],
        field_type: Some(FieldType::new(result).to_pb()),
        ..Default::default()
    }
}
