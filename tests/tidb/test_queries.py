"""Joins and aggregates over several regions, compared with Python's results and with TiDB's own evaluation."""

import os
import random
import subprocess
import sys
import zlib
from collections import Counter
from collections.abc import Iterator
from datetime import date, timedelta
from decimal import Decimal
from pathlib import Path

import pytest
from harness import Cluster, Sql

RANDOM = random.Random(1)
CUSTOMERS = [(n, f"customer {n}", RANDOM.choice(["Oslo", "oslo ", "Köln", "Koln", "Lima", None])) for n in range(200)]
ORDERS = [
    (
        n,
        RANDOM.randrange(220),
        RANDOM.choice([None, *range(-3, 9)]),
        Decimal(RANDOM.randrange(10**6)) / 100,
        date(2024, 1, 1) + timedelta(days=RANDOM.randrange(400)),
        f'{{"rank": {n % 7}}}',
    )
    for n in range(5000)
]
# Every function in QUERIES.
FUNCTIONS = [
    *["count", "sum", "sum_int", "avg", "min", "max", "firstrow", "bit_and", "bit_or", "bit_xor"],
    *["gt", "lt", "eq", "like", "isnull", "plus", "mul", "mod", "/", "abs", "month", "json_extract", "cast", "case"],
]
# A query, and the operator that the stores run for it unless its functions are blacklisted.
QUERIES = [
    ("SELECT id FROM orders WHERE price * quantity > 40000", "Selection"),
    ("SELECT id FROM orders WHERE quantity IS NULL OR id % 97 = 0", "Selection"),
    ("SELECT id FROM orders WHERE price / quantity < 5", "Selection"),
    ("SELECT id FROM orders WHERE MONTH(day) = 2 AND JSON_EXTRACT(extra, '$.rank') = 3", "Selection"),
    ("SELECT id FROM customers WHERE city LIKE 'k_LN'", "Selection"),
    ("SELECT customer FROM orders USE INDEX (by_customer) WHERE ABS(customer) < 9", "Selection"),
    ("SELECT /*+ STREAM_AGG() AGG_TO_COP() */ COUNT(quantity), SUM(price), AVG(quantity), MAX(day) FROM orders", "StreamAgg"),
    ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ quantity, COUNT(*), AVG(price), MIN(day) FROM orders GROUP BY quantity", "HashAgg"),
    ("SELECT /*+ STREAM_AGG() AGG_TO_COP() */ customer, COUNT(*) FROM orders GROUP BY customer", "StreamAgg"),
    ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ COUNT(*), MIN(id) FROM customers GROUP BY city", "HashAgg"),
    ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ BIT_AND(id), BIT_OR(quantity), BIT_XOR(id) FROM orders GROUP BY day", "HashAgg"),
    ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ SUM(CASE WHEN quantity > 2 THEN price END) FROM orders", "HashAgg"),
    ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ SUM(price), COUNT(*) FROM orders WHERE price < 0", "HashAgg"),
    ("SELECT id FROM orders ORDER BY price + quantity DESC, id LIMIT 20", "TopN"),
]


@pytest.fixture(scope="module")
def shop(cluster: Cluster) -> Iterator[Sql]:
    with cluster.database("shop") as sql:
        sql("CREATE TABLE customers (id INT PRIMARY KEY, name VARCHAR(20), city VARCHAR(9) COLLATE utf8mb4_general_ci)")
        sql(
            "CREATE TABLE orders (id INT PRIMARY KEY, customer INT, quantity INT, price DECIMAL(8, 2), day DATE, extra JSON,"
            " KEY by_customer (customer))"
        )
        sql.insert("customers", CUSTOMERS)
        sql.insert("orders", ORDERS)
        sql("SPLIT TABLE orders BETWEEN (0) AND (5000) REGIONS 4")
        sql("SPLIT TABLE orders INDEX by_customer BY (100)")
        yield sql


@pytest.mark.parametrize("method", ["HASH_JOIN", "MERGE_JOIN", "INL_JOIN", "INL_HASH_JOIN"])
def test_joins(shop: Sql, method: str) -> None:
    query = f"SELECT /*+ {method}(o) */ o.id, c.name, o.price FROM customers c JOIN orders o ON o.customer = c.id"
    rows = shop(query + " WHERE o.quantity > 5")
    assert shop("SHOW WARNINGS") == [], "the hint applies"
    matching = [order for order in ORDERS if order[1] < len(CUSTOMERS) and (order[2] or 0) > 5]
    assert sorted(rows) == [(order[0], f"customer {order[1]}", order[3]) for order in matching]


def test_outer_join_and_subquery(shop: Sql) -> None:
    orphans = sum(order[1] >= len(CUSTOMERS) for order in ORDERS)
    assert shop.value("SELECT COUNT(*) FROM orders o LEFT JOIN customers c ON o.customer = c.id WHERE c.id IS NULL") == orphans
    assert shop.value("SELECT COUNT(*) FROM orders WHERE customer NOT IN (SELECT id FROM customers)") == orphans


def test_aggregates(shop: Sql) -> None:
    prices = [order[3] for order in ORDERS]
    assert shop("SELECT COUNT(*), SUM(price), MIN(price), MAX(price) FROM orders") == [
        (5000, sum(prices), min(prices), max(prices))
    ]
    assert dict(shop("SELECT quantity, COUNT(*) FROM orders GROUP BY quantity")) == Counter(order[2] for order in ORDERS)
    assert shop.value("SELECT COUNT(DISTINCT city) FROM customers") == 3


def test_scans_in_both_directions(shop: Sql) -> None:
    assert shop("SELECT * FROM orders ORDER BY id") == ORDERS
    assert shop("SELECT * FROM orders ORDER BY id DESC") == ORDERS[::-1]
    assert shop("SELECT * FROM orders WHERE id < 2600 ORDER BY id DESC LIMIT 100, 200") == ORDERS[2499:2299:-1]


def test_explain_analyze_reports_row_counts(shop: Sql) -> None:
    plan = shop("EXPLAIN ANALYZE SELECT * FROM orders WHERE quantity = 1")
    matching = sum(order[2] == 1 for order in ORDERS)
    assert [int(row[2]) for row in plan] == [matching, matching, len(ORDERS)]


@pytest.mark.parametrize(("query", "operator"), QUERIES)
def test_push_down_does_not_change_results(shop: Sql, query: str, operator: str) -> None:
    assert operator in shop.pushed_down(query)
    pushed = Counter(shop(query))
    with shop.blacklist(FUNCTIONS):
        assert operator not in shop.pushed_down(query)
        reference = Counter(shop(query))
    assert pushed == reference
    assert reference


@pytest.mark.parametrize(
    ("query", "operator"),
    [
        ("SELECT id FROM {} WHERE doc = estimate", "Selection"),
        ("SELECT id FROM {} ORDER BY doc, id LIMIT 3", "TopN"),
        ("SELECT id FROM {} ORDER BY doc DESC, id LIMIT 3", "TopN"),
        ("SELECT /*+ STREAM_AGG() AGG_TO_COP() */ MIN(doc), MAX(doc) FROM {}", "StreamAgg"),
        ("SELECT /*+ HASH_AGG() AGG_TO_COP() */ MIN(id), COUNT(*) FROM {} GROUP BY doc", "HashAgg"),
    ],
)
def test_json_numbers_do_not_depend_on_the_plan(cluster: Cluster, query: str, operator: str) -> None:
    large = 1234567890123456789
    numbers = ["0.0", "-0.0", "0", str(large), f"{large}.0", str(large)]
    with cluster.database(f"json_{zlib.crc32(query.encode())}") as sql:
        sql("CREATE TABLE t (id INT PRIMARY KEY, doc JSON, estimate DOUBLE)")
        sql.insert("t", [(n, number, float(number)) for n, number in enumerate(numbers)])
        assert operator in sql.pushed_down(query.format("t"))
        assert Counter(sql(query.format("t"))) == Counter(sql(query.format("(SELECT * FROM t LIMIT 99) AS kept")))


def test_elementary_functions_round_as_in_tidb(sql: Sql) -> None:
    rng = random.Random(2)
    sql("CREATE TABLE t (id INT PRIMARY KEY, x DOUBLE, y DOUBLE, result DOUBLE)")
    numbers = [rng.uniform(-1, 1) * 10 ** rng.choice([0, 0, 1, 2, 9, 12, rng.randint(-320, 308)]) for _ in range(4000)]
    numbers += [10.0**power for power in range(-20, 23)]
    sql.insert("t", [(n, x, rng.choice([rng.uniform(-9, 9), rng.randint(-9, 9)]), None) for n, x in enumerate(numbers)])
    calls = [f"{name}(x)" for name in ["LN", "LOG2", "LOG10", "SIN", "COS", "ASIN", "ACOS", "ATAN", "RADIANS"]]
    calls += ["COT(ABS(x) + 1e-300)", "ATAN2(x, y)", "LOG(y + 11, x)", "EXP(x % 700)"]
    calls += ["POW(ABS(x % 1000) + 0.01, y)", "POW(x % 1000 - 1000, ROUND(y))"]
    for call in calls:
        sql(f"UPDATE IGNORE t SET result = {call}")
        query = f"SELECT x, y FROM t WHERE NOT result <=> {call}"
        assert "Selection" in sql.pushed_down(query)
        assert sql(query) == [], call


def test_every_scalar_function(cluster: Cluster) -> None:
    subprocess.run([sys.executable, Path(__file__).with_name("differential.py"), "--port", str(cluster.port)], check=True)


def test_generated_queries(cluster: Cluster) -> None:
    options = [f"--{name}={os.environ.get(f'FERRITE_COPR_{name.upper()}', '0')}" for name in ["seed", "seconds"]]
    subprocess.run([sys.executable, Path(__file__).with_name("generated.py"), f"--port={cluster.port}", *options], check=True)
