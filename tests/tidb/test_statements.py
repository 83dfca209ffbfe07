"""DDL, DML, transactions, statistics and consistency checks."""

from datetime import datetime
from decimal import Decimal

import pymysql
import pytest
from harness import Sql

DUPLICATE_KEY, LOCK_NOT_AVAILABLE, WRITE_CONFLICT = 1062, 3572, 9007


def error_code(sql: Sql, statement: str) -> int:
    with pytest.raises(pymysql.DatabaseError) as raised:
        sql(statement)
    return raised.value.args[0]


def fill(sql: Sql, definition: str = "PRIMARY KEY (id)", options: str = "") -> list[tuple]:
    rows = [(n, n % 10, f"name {n:04}") for n in range(1000)]
    sql(f"CREATE TABLE t (id INT, kind INT, name VARCHAR(20), {definition}) {options}")
    sql.insert("t", rows)
    return rows


def test_values_of_every_type_round_trip(sql: Sql) -> None:
    sql(
        "CREATE TABLE t (a BIGINT, b BIGINT UNSIGNED, c DOUBLE, d DECIMAL(30, 5), e VARCHAR(9), f BLOB, g DATETIME(6),"
        " h JSON, i ENUM('x', 'y'), j SET('x', 'y'), k BIT(9), l YEAR)"
    )
    moment = datetime.fromisoformat("2024-02-29 23:59:59.123456")
    row = (-(2**63), 2**64 - 1, 1.5, Decimal("-12.34500"), "größe", b"\0\xff", moment, '{"a": [1]}', "y", "x,y", b"\1\1", 2024)
    sql.insert("t", [row, (None,) * len(row)])
    assert sql("SELECT * FROM t") == [row, (None,) * len(row)]


def test_insert_update_and_delete(sql: Sql) -> None:
    fill(sql, "PRIMARY KEY (id), UNIQUE KEY (name), KEY (kind)")
    assert error_code(sql, "INSERT INTO t VALUES (5000, 0, 'name 0001')") == DUPLICATE_KEY
    sql("UPDATE t SET kind = kind + 100 WHERE name LIKE '%7'")
    sql("DELETE FROM t WHERE kind BETWEEN 1 AND 9")
    sql("INSERT INTO t VALUES (0, 0, '') ON DUPLICATE KEY UPDATE name = 'first'")
    sql("REPLACE INTO t VALUES (10, 1, 'second')")
    assert sql("SELECT kind, COUNT(*) FROM t GROUP BY kind ORDER BY kind") == [(0, 99), (1, 1), (107, 100)]
    assert sql("SELECT name FROM t ORDER BY id LIMIT 3") == [("first",), ("name 0007",), ("second",)]
    sql("ADMIN CHECK TABLE t")


def test_transactions_are_isolated(sql: Sql) -> None:
    fill(sql)
    other = sql.another()
    sql("BEGIN PESSIMISTIC")
    sql("UPDATE t SET kind = -1 WHERE id < 10")
    assert sql.value("SELECT COUNT(*) FROM t WHERE kind < 0") == 10
    assert other.value("SELECT COUNT(*) FROM t WHERE kind < 0") == 0
    other("BEGIN PESSIMISTIC")
    assert error_code(other, "SELECT * FROM t WHERE id = 3 FOR UPDATE NOWAIT") == LOCK_NOT_AVAILABLE
    other("BEGIN OPTIMISTIC")
    other("UPDATE t SET kind = -2 WHERE id = 3")
    sql("COMMIT")
    assert other.value("SELECT SUM(kind) FROM t WHERE kind < 0") == -2
    assert error_code(other, "COMMIT") == WRITE_CONFLICT
    assert other.value("SELECT SUM(kind) FROM t WHERE kind < 0") == -10
    other.close()


def test_foreign_key_checks_share_their_lock(sql: Sql) -> None:
    sql("CREATE TABLE parent (id INT PRIMARY KEY)")
    sql("CREATE TABLE child (id INT PRIMARY KEY, parent INT, FOREIGN KEY (parent) REFERENCES parent (id))")
    sql("INSERT INTO parent VALUES (1)")
    children = [sql.another() for _ in range(3)]
    for n, child in enumerate(children):
        child("SET tidb_pessimistic_txn_fair_locking = OFF")
        child("SET tidb_foreign_key_check_in_shared_lock = ON, innodb_lock_wait_timeout = 5")
        child("BEGIN PESSIMISTIC")
        child(f"INSERT INTO child VALUES ({n}, 1)")
    sql("BEGIN PESSIMISTIC")
    for child, end in zip(children, ["COMMIT", "ROLLBACK", "COMMIT"], strict=True):
        assert error_code(sql, "SELECT * FROM parent WHERE id = 1 FOR UPDATE NOWAIT") == LOCK_NOT_AVAILABLE
        child(end)
        child.close()
    assert sql("SELECT * FROM parent WHERE id = 1 FOR UPDATE") == [(1,)]
    sql("COMMIT")
    assert sql("SELECT id FROM child ORDER BY id") == [(0,), (2,)]


def test_follower_and_stale_reads(sql: Sql) -> None:
    fill(sql)
    sql("DO SLEEP(0.01)")
    sql("BEGIN")
    before = sql.value("SELECT TIDB_PARSE_TSO(@@tidb_current_ts)")
    sql("COMMIT")
    sql("DELETE FROM t WHERE id >= 10")
    sql("SET tidb_replica_read = 'follower'")
    assert sql.value("SELECT COUNT(*) FROM t") == 10
    assert sql.value(f"SELECT COUNT(*) FROM t AS OF TIMESTAMP '{before}'") == 1000


def test_columns_and_tables_are_altered(sql: Sql) -> None:
    fill(sql)
    sql("ALTER TABLE t ADD COLUMN price DECIMAL(5, 2) NOT NULL DEFAULT 1.25")
    sql("ALTER TABLE t MODIFY COLUMN kind VARCHAR(5)")
    sql("ALTER TABLE t DROP COLUMN name")
    sql("RENAME TABLE t TO u")
    assert sql("SELECT * FROM u WHERE price > 1 AND id > 998") == [(999, "9", Decimal("1.25"))]
    sql("TRUNCATE TABLE u")
    assert sql("SELECT * FROM u") == []
    sql("DROP TABLE u")
    assert sql("SHOW TABLES") == []


def test_add_index_without_ingestion(sql: Sql) -> None:
    fill(sql)
    variables = ["tidb_enable_dist_task", "tidb_ddl_enable_fast_reorg"]
    try:
        for variable in variables:
            sql(f"SET GLOBAL {variable} = OFF")
        sql("ALTER TABLE t ADD INDEX by_kind (kind, name)")
        assert error_code(sql, "ALTER TABLE t ADD UNIQUE INDEX one_kind (kind)") == DUPLICATE_KEY
    finally:
        for variable in reversed(variables):
            sql(f"SET GLOBAL {variable} = DEFAULT")
    assert sql("SELECT name FROM t USE INDEX (by_kind) WHERE kind = 3 ORDER BY name DESC LIMIT 1") == [("name 0993",)]
    sql("ADMIN CHECK TABLE t")


@pytest.mark.parametrize(
    ("definition", "options"),
    [
        ("PRIMARY KEY (id), KEY i (name)", ""),
        ("PRIMARY KEY (id) NONCLUSTERED, UNIQUE KEY i (name)", ""),
        ("PRIMARY KEY (name, id) CLUSTERED, KEY i (kind, name(6))", "COLLATE utf8mb4_general_ci"),
        ("PRIMARY KEY (id), UNIQUE KEY i (name) GLOBAL", "PARTITION BY HASH (id) PARTITIONS 3"),
    ],
    ids=["integer handle", "row id", "clustered", "global index"],
)
def test_indexes_agree_with_rows(sql: Sql, definition: str, options: str) -> None:
    rows = fill(sql, definition, options)
    for hint in ["USE INDEX ()", "USE INDEX (i)"]:
        assert sql(f"SELECT * FROM t {hint} ORDER BY id") == rows
    for is_fast in ["ON", "OFF"]:
        sql(f"SET tidb_enable_fast_table_check = {is_fast}")
        sql("ADMIN CHECK TABLE t")


def test_partitions(sql: Sql) -> None:
    fill(sql, options="PARTITION BY RANGE (id) (PARTITION a VALUES LESS THAN (400), PARTITION b VALUES LESS THAN MAXVALUE)")
    assert sql.value("SELECT COUNT(*) FROM t PARTITION (b)") == 600
    sql("ALTER TABLE t TRUNCATE PARTITION b")
    assert sql("SELECT MIN(id), MAX(id) FROM t") == [(0, 399)]


def test_analyze_finds_the_distribution(sql: Sql) -> None:
    fill(sql, "PRIMARY KEY (id), KEY by_kind (kind)")
    sql("SPLIT TABLE t BY (250), (500), (750)")
    sql("ANALYZE TABLE t ALL COLUMNS")
    histograms = sql(f"SHOW STATS_HISTOGRAMS WHERE db_name = '{sql.database}'")
    assert {row[3]: row[6] for row in histograms} == {"id": 1000, "kind": 10, "name": 1000, "by_kind": 10}
    # By default, TiDB guesses if it cannot load the histogram in 100 ms.
    sql("SET tidb_stats_load_sync_wait = 30000")
    assert float(sql("EXPLAIN SELECT * FROM t WHERE kind = 3")[0][1]) == 100


def test_checksum_covers_rows_and_indexes(sql: Sql) -> None:
    fill(sql, "PRIMARY KEY (id), KEY (kind)")
    [before] = sql("ADMIN CHECKSUM TABLE t")
    assert before[3] == 2000
    sql("SPLIT TABLE t BY (500)")
    assert sql("ADMIN CHECKSUM TABLE t") == [before]
    sql("UPDATE t SET name = 'name 000x' WHERE id = 1")
    [after] = sql("ADMIN CHECKSUM TABLE t")
    assert after[2] != before[2] and after[3:] == before[3:]
