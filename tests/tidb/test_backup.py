"""TiDB's BACKUP and RESTORE statements."""

import json
import os
import subprocess
import time
from pathlib import Path

import pymysql
import pytest
from harness import Sql

ROWS = "SELECT * FROM t ORDER BY id"
ROCKSDB_MAGIC = (0x88E241B785F4CFF7).to_bytes(8, "little")


def test_a_database_and_an_increment_are_restored(sql: Sql, tmp_path: Path) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, n INT, body TEXT, KEY (n)) PARTITION BY HASH (id) PARTITIONS 2")
    sql.insert("t", [(n, n % 7, "x" * n) for n in range(600)])
    sql("SPLIT TABLE t BY (200), (400)")
    full = sql(ROWS)
    [(_, _, backup_ts, *_)] = sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}/full' CHECKSUM = TRUE")
    sql("DELETE FROM t WHERE n = 1")
    sql("UPDATE t SET n = 9, body = 'changed' WHERE n = 2")
    changed = sql(ROWS)
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}/increment' LAST_BACKUP = {backup_ts}")

    sql(f"DROP DATABASE {sql.database}")
    for name, expected in [("full", full), ("increment", changed)]:
        sql(f"RESTORE DATABASE {sql.database} FROM 'local://{tmp_path}/{name}' CHECKSUM = TRUE")
        sql(f"USE {sql.database}")
        assert sql(ROWS) == expected
        sql("ADMIN CHECK TABLE t")


def fill(sql: Sql) -> list[tuple]:
    """Creates a table whose rows are in both column families."""
    sql("CREATE TABLE t (id INT PRIMARY KEY, n INT, body TEXT, KEY (n))")
    sql.insert("t", [(n, n % 7, "x" * n) for n in range(600)])
    return sql(ROWS)


def ctl_backup(*args: str | Path) -> dict:
    return json.loads(subprocess.check_output([os.environ["FERRITE"], "ctl", "--json", "backup", *args]))


def test_tables_pass_through_rocksdb_in_both_directions(sql: Sql, tmp_path: Path) -> None:
    expected, backup = fill(sql), tmp_path / "backup"
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{backup}'")
    assert ctl_backup("verify", backup)["format"] == "tidb"
    assert list(backup.glob("*_default.sst"))
    for table in backup.glob("*.sst"):
        ldb = ["ldb", f"--db={tmp_path / table.stem}"]
        subprocess.check_output([*ldb, "--create_if_missing", "ingest_extern_sst", table])
        pairs = subprocess.check_output([*ldb, "--hex", "dump"])
        table.unlink()
        subprocess.check_output([*ldb, "--hex", "write_extern_sst", table], input=pairs)
    sql("DROP TABLE t")
    sql(f"RESTORE DATABASE {sql.database} FROM 'local://{backup}' CHECKSUM = TRUE")
    assert sql(ROWS) == expected
    sql("ADMIN CHECK TABLE t")


def test_an_encrypted_backup_is_restored(sql: Sql, tmp_path: Path) -> None:
    expected, backup, key = fill(sql), tmp_path / "backup", tmp_path / "key"
    key.write_text("0123456789abcdef" * 3 + "\n")
    options = f"ENCRYPTION_METHOD = 'aes192-ctr' ENCRYPTION_KEYFILE = '{key}' CHECKSUM = TRUE"
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{backup}' {options}")
    assert {table.read_bytes().endswith(ROCKSDB_MAGIC) for table in backup.glob("*.sst")} == {False}
    assert ctl_backup("verify", backup, "--encryption-key-file", key)["pairs"] == 1200
    sql("DROP TABLE t")
    sql(f"RESTORE DATABASE {sql.database} FROM 'local://{backup}' {options}")
    assert sql(ROWS) == expected


def test_a_restore_keeps_its_rate_limit(sql: Sql, tmp_path: Path) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY, body MEDIUMBLOB)")
    sql.insert("t", [(n, os.urandom(2**18)) for n in range(32)])
    expected = sql(ROWS)
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}'")
    sql("DROP TABLE t")
    start = time.monotonic()
    sql(f"RESTORE DATABASE {sql.database} FROM 'local://{tmp_path}' RATE_LIMIT = 1 MB/SECOND")
    assert time.monotonic() - start > 8
    assert sql(ROWS) == expected


def test_a_corrupt_table_is_rejected(sql: Sql, tmp_path: Path) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY)")
    sql("INSERT INTO t VALUES (1)")
    sql(f"BACKUP DATABASE {sql.database} TO 'local://{tmp_path}'")
    [table] = tmp_path.glob("*.sst")
    table.write_bytes(b"\xff" + table.read_bytes()[1:])
    sql("DROP TABLE t")
    with pytest.raises(pymysql.MySQLError, match="block checksum mismatch"):
        sql(f"RESTORE DATABASE {sql.database} FROM 'local://{tmp_path}'")
