//! The table and the queries of the coprocessor benchmark, as TiDB encodes them. `benches/copr_peers.py` has the same in SQL.

use copr::tipb::{Aggregation, ByItem, ColumnInfo, DagRequest, ExecType, Executor, Expr, Selection, TableScan, TopN};
use copr_expr::tipb::ExprType;
use copr_expr::{Decimal, FieldType, SqlType, ValueRef};

/// In the order of the table's columns. The seventh is a comment, which no query reads.
#[derive(Clone, Copy)]
pub enum Column {
    Id,
    Customer,
    Quantity,
    Price,
    City,
    Placed,
}

const TYPES: [SqlType; 6] = [
    SqlType::LongLong,
    SqlType::Long,
    SqlType::Long,
    SqlType::Decimal,
    SqlType::VarChar,
    SqlType::Date,
];
pub const TABLE_ID: u64 = 100;
const UTF8MB4_BIN: i32 = -46;
const CHUNK_ENCODING: i32 = 1;

/// Encodes a number in a key.
pub fn ordered(number: u64) -> [u8; 8] {
    (number | 1 << 63).to_be_bytes()
}

pub fn key(id: u64) -> Vec<u8> {
    [&b"t"[..], &ordered(TABLE_ID), b"_r", &ordered(id)].concat()
}

/// A row of format 2.
pub fn row(id: u64) -> Vec<u8> {
    let hash = id * 2_654_435_761 % 4_294_967_291;
    let mut price = Vec::new();
    Decimal::from_scaled((hash % 999_983).into(), 2)
        .encode_as(12, 2, &mut price)
        .expect("it has six digits");
    let placed = (2024 * 13 + 1) << 46 | (1 + hash % 31) << 41;
    let (city, comment) = (format!("city {}", hash % 97), format!("comment on order {hash}"));
    let customer = (hash % 100_003) as u32;
    let cells: [&[u8]; 6] = [
        &customer.to_le_bytes(),
        &[(hash % 50) as u8],
        &price,
        city.as_bytes(),
        &placed.to_le_bytes(),
        comment.as_bytes(),
    ];
    let mut row = vec![128, 0, 6, 0, 0, 0, 2, 3, 4, 5, 6, 7];
    let mut end = 0;
    for cell in cells {
        end += cell.len() as u16;
        row.extend(end.to_le_bytes());
    }
    row.extend(cells.concat());
    row
}

pub fn queries() -> [(&'static str, DagRequest); 4] {
    use Column::*;
    let integer = FieldType::new(SqlType::LongLong);
    let constant = |value| Expr::constant(ValueRef::Int(value), &integer);
    let count = || aggregate(ExprType::Count, constant(1), SqlType::LongLong);
    let sum = |column| aggregate(ExprType::Sum, value(column), SqlType::Decimal);
    let conditions = vec![Expr::call("LTInt", vec![value(Quantity), constant(25)], &integer).expect("a known signature")];
    let filter = Executor {
        selection: Some(Selection { conditions }),
        ..executor(ExecType::Selection)
    };
    let per_city = vec![
        count(),
        sum(Quantity),
        sum(Price),
        aggregate(ExprType::Min, value(Customer), SqlType::Long),
        aggregate(ExprType::Max, value(Placed), SqlType::Date),
    ];
    let order_by = vec![ByItem {
        expr: Some(value(Price)),
        desc: true,
    }];
    let top_n = Executor {
        top_n: Some(TopN {
            order_by,
            limit: 10,
            ..Default::default()
        }),
        ..executor(ExecType::TopN)
    };
    [
        ("count", plan(vec![aggregation(vec![count()], Vec::new())], [0])),
        (
            "filter-and-sum",
            plan(vec![filter, aggregation(vec![sum(Price)], Vec::new())], [0]),
        ),
        ("group-by", plan(vec![aggregation(per_city, vec![value(City)])], 0..6)),
        ("top-n", plan(vec![top_n], [Id as u32, Price as u32])),
    ]
}

pub fn columns() -> Vec<ColumnInfo> {
    let info = |(tp, column_id)| ColumnInfo {
        column_id,
        tp: tp as i32,
        pk_handle: column_id == 1,
        collation: UTF8MB4_BIN,
        column_len: -1,
        decimal: if tp == SqlType::Decimal { 2 } else { 0 },
        ..Default::default()
    };
    TYPES.into_iter().zip(1..).map(info).collect()
}

/// Scans the table, and passes its rows through `operators`.
pub fn plan(operators: Vec<Executor>, output: impl IntoIterator<Item = u32>) -> DagRequest {
    let scan = Executor {
        tbl_scan: Some(TableScan {
            columns: columns(),
            ..Default::default()
        }),
        ..executor(ExecType::TableScan)
    };
    DagRequest {
        executors: [vec![scan], operators].concat(),
        output_offsets: output.into_iter().collect(),
        encode_type: CHUNK_ENCODING,
        ..Default::default()
    }
}

pub fn executor(tp: ExecType) -> Executor {
    Executor {
        tp: tp as i32,
        ..Default::default()
    }
}

pub fn aggregation(agg_func: Vec<Expr>, group_by: Vec<Expr>) -> Executor {
    Executor {
        aggregation: Some(Aggregation { group_by, agg_func }),
        ..executor(ExecType::Aggregation)
    }
}

pub fn aggregate(function: ExprType, argument: Expr, result: SqlType) -> Expr {
    Expr {
        tp: function as i32,
        children: vec![argument],
        field_type: Some(FieldType::new(result).to_pb()),
        ..Default::default()
    }
}

pub fn value(column: Column) -> Expr {
    Expr::column(column as usize, &FieldType::new(SqlType::Unspecified))
}
