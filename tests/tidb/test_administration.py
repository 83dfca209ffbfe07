"""Statements for administrators. Each takes effect, or fails with its reason."""

import threading
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pymysql
import pytest
from harness import Cluster, Sql, http_get, wait_until


def shown(sql: Sql, name: str) -> list[str]:
    return [row[3] for row in sql(f"SHOW CONFIG WHERE type = 'tikv' AND name = '{name}'")]


def warnings(sql: Sql, statement: str) -> list[str]:
    sql(statement)
    return [row[2] for row in sql("SHOW WARNINGS")]


@pytest.mark.parametrize(
    ("name", "value", "section", "option"),
    [
        ("log.level", "debug,h2=info", "log", "level"),
        ("slow-log-threshold", "2s", "log", "slow-threshold"),
        ("split.qps-threshold", 3000, "server", "split-qps"),
        ("server.snap-io-max-bytes-per-sec", "50MiB", "transport", "snapshot-rate"),
        ("backup.rate-limit", "10MiB", "backup", "rate-limit"),
    ],
)
def test_set_config_changes_every_store(cluster: Cluster, sql: Sql, name: str, value: object, section: str, option: str) -> None:
    [old] = set(shown(sql, name))
    assert warnings(sql, f"SET CONFIG tikv `{name}` = {value!r}") == []
    assert shown(sql, name) == [str(value)] * 3
    assert [http_get(node.status, "config")[section][option] for node in cluster.nodes] == [value] * 3
    assert warnings(sql, f"SET CONFIG tikv `{name}` = '{old}'") == []


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        ("`raftstore.apply-pool-size` = 4", "read only at startup"),
        ("`rocksdb.max-background-jobs` = 4", "no such setting"),
        ("`log.level` = 'loud'", "not a log level"),
    ],
)
def test_set_config_names_the_reason_of_a_rejection(sql: Sql, change: str, reason: str) -> None:
    assert [reason in warning for warning in warnings(sql, f"SET CONFIG tikv {change}")] == [True] * 3


def test_show_config_has_a_setting_once(sql: Sql) -> None:
    rows = sql("SHOW CONFIG WHERE type = 'tikv' AND name LIKE '%region-split-size'")
    assert [row[2] for row in rows] == ["coprocessor.region-split-size"] * 3


def test_the_inspection_finds_the_configuration_consistent(sql: Sql) -> None:
    query = "SELECT item, details FROM information_schema.inspection_result WHERE rule IN ('config', 'version')"
    assert sql(f"{query} AND value = 'inconsistent'") == []


def test_placement_labels_are_the_users_own(sql: Sql) -> None:
    assert sql("SHOW PLACEMENT LABELS") == []


def test_calibrate_resource_estimates_the_capacity(sql: Sql) -> None:
    assert sql.value("CALIBRATE RESOURCE WORKLOAD TPCC") > 0


@contextmanager
def busy(sql: Sql) -> Iterator[None]:
    """Makes every node compute, allocate and retain memory."""
    sql("CREATE TABLE t (id INT AUTO_INCREMENT PRIMARY KEY, padding MEDIUMBLOB)")
    connection, done = sql.another(), threading.Event()

    def write() -> None:
        while not done.wait(0.2):
            connection("INSERT INTO t (padding) VALUES (REPEAT(UUID(), 8000))")

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            done.set()
        writer.result()


@pytest.mark.parametrize("table", ["tikv_profile_cpu", "pd_profile_cpu", "pd_profile_memory", "pd_profile_allocs"])
def test_a_profile_table_has_the_functions_of_every_node(sql: Sql, table: str) -> None:
    with busy(sql):
        nodes = sql(f"SELECT DISTINCT address FROM performance_schema.{table} WHERE function LIKE '%::%'")
        assert sql("SHOW WARNINGS") == []
    assert len(nodes) == 3


def test_a_profile_of_the_go_runtime_gives_a_warning(sql: Sql) -> None:
    assert ["501" in text for text in warnings(sql, "SELECT * FROM performance_schema.pd_profile_mutex")] == [True] * 3


@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("CREATE TABLE u (id INT) AFFINITY = 'table'", "does not support table affinity"),
        ("ALTER TABLE t AFFINITY = 'table'", "does not support table affinity"),
        ("ALTER RESOURCE GROUP `default` BACKGROUND = (TASK_TYPES = 'ddl')", "does not throttle background tasks"),
        ("ALTER TABLE t SET TIFLASH REPLICA 1", "tiflash server count"),
    ],
)
def test_an_unsupported_statement_fails(cluster: Cluster, statement: str, reason: str) -> None:
    with cluster.database("unsupported") as sql:
        try:
            sql("CREATE TABLE t (id INT)")
            with pytest.raises(pymysql.DatabaseError, match=reason):
                sql(statement)
        finally:
            sql("DROP DATABASE unsupported")


def test_distribute_table_spreads_the_leaders(cluster: Cluster, sql: Sql) -> None:
    sql("CREATE TABLE t (id INT PRIMARY KEY)")
    sql("SPLIT TABLE t BETWEEN (0) AND (90000) REGIONS 9")
    wait_until(cluster.is_replicated, "three replicas of each region")

    def leaders() -> dict[int, int]:
        return {row[0]: cluster.pd_get(f"region/id/{row[0]}")["leader"]["store_id"] for row in sql("SHOW TABLE t REGIONS")}

    def is_gathered(store: int) -> bool:
        elsewhere = [region for region, leader in leaders().items() if leader != store]
        for region in elsewhere:
            cluster.pd_post("operators", {"name": "transfer-leader", "region_id": region, "to_store_id": store})
        return not elsewhere

    # Otherwise PD would spread the leaders by itself.
    cluster.pd_post("schedulers/balance-leader-scheduler", {"delay": 600})
    try:
        store = min(leaders().values())
        wait_until(lambda: is_gathered(store), "all leaders on one store")
        job = sql.value("DISTRIBUTE TABLE t RULE = 'leader-scatter' ENGINE = 'tikv'")
        wait_until(lambda: "finished" in sql(f"SHOW DISTRIBUTION JOB {job}")[0], "the job to finish")
        counts = Counter(leaders().values())
        assert len(counts) == 3 and max(counts.values()) - min(counts.values()) <= 1, counts
    finally:
        cluster.pd_post("schedulers/balance-leader-scheduler", {"delay": 0})
    with pytest.raises(pymysql.DatabaseError):
        sql(f"CANCEL DISTRIBUTION JOB {job + 1000}")
