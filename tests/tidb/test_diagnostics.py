"""TiDB's log, and the system tables that it fills by calling stores and PD."""

import re
import time

import pytest
from harness import Cluster, Sql, wait_until

# TiDB's background jobs run at least once a minute.
IDLE_SECONDS = 65
ANY_TIME = "BETWEEN '2020-01-01' AND '2037-01-01'"


def test_an_idle_tidb_logs_no_warning(cluster: Cluster) -> None:
    wait_until(cluster.is_replicated, "three replicas of each region")
    start = len(cluster.tidb_log.read_text())
    time.sleep(IDLE_SECONDS)
    warnings = re.findall(r"\[(?:WARN|ERROR)\].*", cluster.tidb_log.read_text()[start:])
    # A busy machine causes warnings about slow requests.
    assert [line for line in warnings if not re.search("slow|too long|too much time", line)] == []


@pytest.mark.parametrize(
    "rows",
    [
        "cluster_hardware WHERE name = 'cpu-logical-cores' AND value > 0",
        "cluster_load WHERE name = 'load1'",
        "cluster_systeminfo WHERE name = 'vm.swappiness'",
        "cluster_config WHERE `key` IN ('coprocessor.region-split-size', 'replication.max-replicas')",
        f"cluster_log WHERE time {ANY_TIME} AND level = 'info' AND message LIKE '%started%'",
    ],
    ids=lambda rows: rows.split()[0],
)
def test_every_node_describes_itself(sql: Sql, rows: str) -> None:
    nodes = sql(f"SELECT type, COUNT(DISTINCT instance) FROM information_schema.{rows} AND type IN ('tikv', 'pd') GROUP BY type")
    assert sql("SHOW WARNINGS") == []
    assert dict(nodes) == {"tikv": 3, "pd": 3}


def test_a_busy_table_appears_in_the_hot_regions(sql: Sql) -> None:
    sql("CREATE TABLE busy (id INT PRIMARY KEY, padding MEDIUMBLOB)")

    def is_listed(rows: str) -> bool:
        sql("REPLACE INTO busy VALUES (1, REPEAT(UUID(), 8000))")
        found = sql(f"SELECT 1 FROM information_schema.{rows} LOWER(table_name) = 'busy' AND type = 'write' AND flow_bytes > 0")
        assert sql("SHOW WARNINGS") == []
        return bool(found)

    wait_until(lambda: is_listed("tidb_hot_regions WHERE"), "a hot region", 400)
    wait_until(lambda: is_listed(f"tidb_hot_regions_history WHERE update_time {ANY_TIME} AND"), "its history")
