//! A table with the columns of TPC-H's `lineitem` and similar distributions, and queries that the stores evaluate.
//!
//! The rows are a function of their number, so every system must return the same answers. They are scanned as inserted, without
//! a manual compaction.

use anyhow::{Result, ensure};

use super::tidb::Tidb;

pub const DATABASE: &str = "ferrite_bench_scans";
const BATCH_ROWS: u64 = 10_000;

pub const COUNT: &str = "SELECT COUNT(*) FROM lineitem";
pub const FILTERED_SUM: &str = "SELECT SUM(l_extendedprice) FROM lineitem WHERE l_quantity < 25 AND l_shipmode = 'AIR'";
pub const GROUP_BY: &str = "SELECT l_shipmode, COUNT(*), SUM(l_quantity) FROM lineitem GROUP BY l_shipmode ORDER BY l_shipmode";
pub const TOP_N: &str = "SELECT l_extendedprice FROM lineitem ORDER BY l_extendedprice DESC LIMIT 10";
pub const Q1: &str = "
    SELECT l_returnflag, l_linestatus, SUM(l_quantity), SUM(l_extendedprice), SUM(l_extendedprice * (1 - l_discount)),
        SUM(l_extendedprice * (1 - l_discount) * (1 + l_tax)), AVG(l_quantity), AVG(l_extendedprice), AVG(l_discount), COUNT(*)
    FROM lineitem WHERE l_shipdate <= '1998-09-02' GROUP BY l_returnflag, l_linestatus ORDER BY l_returnflag, l_linestatus";
pub const Q6: &str = "
    SELECT SUM(l_extendedprice * l_discount) FROM lineitem
    WHERE l_shipdate >= '1994-01-01' AND l_shipdate < '1995-01-01' AND l_discount BETWEEN 0.05 AND 0.07 AND l_quantity < 24";

const CREATE: &str = "
    CREATE TABLE lineitem (
        l_orderkey BIGINT NOT NULL, l_partkey BIGINT NOT NULL, l_suppkey BIGINT NOT NULL, l_linenumber BIGINT NOT NULL,
        l_quantity DECIMAL(15, 2) NOT NULL, l_extendedprice DECIMAL(15, 2) NOT NULL, l_discount DECIMAL(15, 2) NOT NULL,
        l_tax DECIMAL(15, 2) NOT NULL, l_returnflag CHAR(1) NOT NULL, l_linestatus CHAR(1) NOT NULL, l_shipdate DATE NOT NULL,
        l_commitdate DATE NOT NULL, l_receiptdate DATE NOT NULL, l_shipinstruct CHAR(25) NOT NULL, l_shipmode CHAR(10) NOT NULL,
        l_comment VARCHAR(44) NOT NULL, PRIMARY KEY (l_orderkey, l_linenumber) CLUSTERED)";

/// The columns of row `n`, whose hash is `h`.
const COLUMNS: &str = "
    n DIV 4, h % 10000, h % 499, n % 4, 1 + h % 50, (1 + h % 50) * (900 + h % 100003 / 100), h % 11 / 100, h % 9 / 100,
    IF(h % 2521 > 1263, 'N', IF(h % 13 < 6, 'A', 'R')), IF(h % 2521 > 1280, 'O', 'F'), '1992-01-02' + INTERVAL h % 2521 DAY,
    '1992-02-01' + INTERVAL h % 2521 DAY, '1992-01-17' + INTERVAL h % 2521 DAY,
    ELT(1 + h DIV 8 % 4, 'DELIVER IN PERSON', 'COLLECT COD', 'NONE', 'TAKE BACK RETURN'),
    ELT(1 + h % 7, 'REG AIR', 'AIR', 'RAIL', 'SHIP', 'TRUCK', 'MAIL', 'FOB'), LEFT(SHA1(n), 10 + h % 31)";

pub async fn load(tidb: &Tidb, rows: u64) -> Result<()> {
    tidb.create(DATABASE).await?;
    tidb.query(DATABASE, CREATE).await?;
    let side = BATCH_ROWS.isqrt();
    for first in (0..rows).step_by(BATCH_ROWS as usize) {
        let insert = format!(
            "INSERT INTO lineitem
             WITH RECURSIVE side (i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM side WHERE i + 1 < {side}),
             numbers (n) AS (SELECT {first} + a.i * {side} + b.i FROM side a, side b)
             SELECT {COLUMNS} FROM (SELECT n, CRC32(n) AS h FROM numbers WHERE n < {rows}) AS hashed"
        );
        tidb.query(DATABASE, &insert).await?;
    }
    let count = tidb.query(DATABASE, COUNT).await?;
    ensure!(
        count.trim() == rows.to_string(),
        "lineitem has {} of {rows} rows",
        count.trim()
    );
    Ok(())
}
