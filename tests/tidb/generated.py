"""Checks that generated queries over boundary values give the same result with and without push-down.

Each query runs twice: on a table, and on a subquery with a LIMIT, below which TiDB pushes nothing. Both must return the same
rows, or both must fail. Codes of errors and warnings depend on the order of evaluation, so only differential.py compares them.
A difference is narrowed down to the innermost expression and one row.

A round fills the table and runs its queries, and depends only on its seed. The test replaces the database `generated_queries`.
"""

import argparse
import random
import re
import sys
import time
from collections import Counter
from dataclasses import dataclass, replace
from functools import partial

import generated_queries as queries
import pymysql
from differential_session import Session
from generated_exclusions import Difference, reason_to_exclude
from generated_queries import Expression

ROUNDS_MIN = 4
QUERIES_PER_ROUND = 100
ROWS = range(24)
# One failing row fails the whole query, so these are then also compared alone.
SINGLE_ROWS = 4
ZONES = ["America/New_York", "Europe/Berlin", "+05:45", "UTC"]
AGGREGATES = ["COUNT", "SUM", "AVG", "MIN", "MAX", "BIT_AND", "BIT_OR", "BIT_XOR"]

# TiDB pushes few projections down, so a value is read through an aggregate over groups of one row.
VALUE = "SELECT /*+ AGG_TO_COP(), HASH_AGG() */ n, MAX({sql}) FROM {source} GROUP BY n"
GROUPS = "SELECT /*+ AGG_TO_COP(), HASH_AGG() */ MIN(n), COUNT(*) FROM {source} GROUP BY ({sql})"
SHAPES = [
    ["SELECT n FROM {source} WHERE {sql}"],
    [GROUPS],
    [f"SELECT n FROM {{source}} ORDER BY ({{sql}}) {direction}, n LIMIT 7" for direction in ["ASC", "DESC"]],
    [f"SELECT /*+ AGG_TO_COP(), HASH_AGG() */ {name}({{sql}}) FROM {{source}} GROUP BY n % 5" for name in AGGREGATES],
    [f"SELECT /*+ AGG_TO_COP(), STREAM_AGG() */ {name}({{sql}}), COUNT(*) FROM {{source}}" for name in AGGREGATES],
]


@dataclass(frozen=True)
class Failure:
    """A failed statement. All failures are equal."""

    message: str

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Failure)


Result = list[tuple] | Failure


@dataclass(frozen=True)
class Query:
    shape: str
    expression: Expression
    rows: range = ROWS

    def statement(self, is_pushed: bool) -> str:
        barrier = "" if is_pushed else f" LIMIT {len(ROWS)}"
        source = f"(SELECT * FROM operands WHERE n >= {self.rows.start} AND n < {self.rows.stop}{barrier}) t"
        return self.shape.format(sql=self.expression, source=source)

    def for_each_row(self) -> list["Query"]:
        return [replace(self, rows=range(n, n + 1)) for n in self.rows]


class Checker:
    def __init__(self, port: int) -> None:
        self.session = Session(port)
        self.counts: Counter[str] = Counter()
        for statement in ["DROP DATABASE IF EXISTS", "CREATE DATABASE", "USE"]:
            self.session.query(f"{statement} generated_queries")
        definitions = "".join(f"{column} {queries.sql_type(column)} NULL, " for column in queries.COLUMNS)
        # If n alone were unique, the planner would remove the aggregate.
        self.session.query(f"CREATE TABLE operands (n INT, pad INT, {definitions} PRIMARY KEY (n, pad) CLUSTERED)")

    def run_round(self, seed: int) -> list[str]:
        """Returns the differences that one seed finds."""
        rng = random.Random(seed)
        self.fill(rng)
        differences = []
        for _ in range(QUERIES_PER_ROUND):
            shape = VALUE if rng.random() < 0.5 else rng.choice(rng.choice(SHAPES))
            depth = rng.randint(1 if shape == VALUE else 0, 3)
            query = Query(shape, queries.expression(rng, depth))
            if difference := self.check(query, rng.sample(query.for_each_row(), SINGLE_ROWS)):
                differences.append(f"seed {seed}: {difference}")
                print(differences[-1], flush=True)
        return differences

    def fill(self, rng: random.Random) -> None:
        rows = (", ".join([str(n), "0", *queries.row(rng)]) for n in ROWS)
        self.session.query(f"SET sql_mode = '', time_zone = '{ZONES[0]}'")
        self.session.query(f"REPLACE INTO operands VALUES ({'), ('.join(rows)})")
        self.session.query(f"SET sql_mode = DEFAULT, time_zone = '{rng.choice(ZONES)}'")

    def check(self, query: Query, single_rows: list[Query]) -> str | None:
        if not self.is_pushed(query.statement(is_pushed=True)):
            self.counts["invalid or not pushed down"] += 1
            return None
        assert not self.is_pushed(query.statement(is_pushed=False)), f"the reference of {query} was pushed down"
        self.counts["compared"] += 1
        expected, actual = self.run(query, is_pushed=False), self.run(query, is_pushed=True)
        if expected != actual:
            return self.narrow(query)
        if isinstance(expected, Failure):
            return next((self.narrow(single) for single in single_rows if self.differs(single)), None)
        return None

    def narrow(self, query: Query) -> str | None:
        """Describes the smallest part of a query that differs. Returns None if its differences are all excluded."""
        candidates = [Query(VALUE, part, query.rows) for part in query.expression.parts() if part.operands]
        for candidate in [*candidates, query]:
            if differing := [single for single in candidate.for_each_row() if self.differs(single)]:
                return next(filter(None, map(self.describe, differing)), None)
        return self.describe(query)

    def describe(self, query: Query) -> str | None:
        expected, actual = self.run(query, is_pushed=False), self.run(query, is_pushed=True)
        if reason := self.reason_to_exclude(query, expected, actual):
            self.counts[f"excluded: {reason}"] += 1
            return None
        operands = [self.values(str(operand), query.rows) for operand in query.expression.operands or [query.expression]]
        return f"{query.statement(is_pushed=True)}\n  operands {operands}\n  TiDB  {expected}\n  store {actual}"

    def reason_to_exclude(self, query: Query, expected: Result, actual: Result) -> str | None:
        if expected == actual:
            return "the date changed between the two runs"
        calls = [Query(VALUE, operand, query.rows) for operand in query.expression.operands if operand.operands]
        if any(self.run_unvectorized(part) != self.run(part, is_pushed=False) for part in [query, *calls]):
            return "TiDB's vectorized and row evaluators disagree"
        tidb_error, store_error = (result.message if isinstance(result, Failure) else "" for result in [expected, actual])
        values = partial(self.values, rows=query.rows)
        groups = len(expected) if query.shape == GROUPS and isinstance(expected, list) else None
        return reason_to_exclude(Difference(query.expression, groups, tidb_error, store_error, values))

    def differs(self, query: Query) -> bool:
        return self.run(query, is_pushed=False) != self.run(query, is_pushed=True)

    def values(self, sql: str, rows: range) -> list[bytes | None]:
        result = self.run(Query("SELECT {sql} FROM {source}", Expression(sql), rows), is_pushed=False)
        return [] if isinstance(result, Failure) else [value for (value,) in result]

    def is_pushed(self, statement: str) -> bool:
        plan = self.execute(f"EXPLAIN {statement}")
        return isinstance(plan, list) and any(row[2] == b"cop[tikv]" and re.search(b"Agg|Selection|TopN", row[0]) for row in plan)

    def run(self, query: Query, is_pushed: bool) -> Result:
        result = self.execute(query.statement(is_pushed))
        if isinstance(result, Failure):
            assert "a bug in Ferrite" not in result.message, f"the store panicked on {query.statement(is_pushed)}"
            return result
        return result if "ORDER BY" in query.shape else sorted(result, key=repr)

    def run_unvectorized(self, query: Query) -> Result:
        self.session.query("SET tidb_enable_vectorized_expression = OFF")
        result = self.run(query, is_pushed=False)
        self.session.query("SET tidb_enable_vectorized_expression = ON")
        return result

    def execute(self, statement: str) -> Result:
        try:
            return self.session.query(statement)
        except pymysql.DatabaseError as error:
            if not self.session.connection.open:
                raise ConnectionError(f"TiDB closed the connection on {statement}") from error
            return Failure(str(error))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True, help="the MySQL port of a TiDB on this machine")
    parser.add_argument("--seed", type=int, default=0, help="the seed of the first round")
    parser.add_argument("--seconds", type=int, default=0, help="add rounds until this time has passed")
    arguments = parser.parse_args()

    checker, deadline = Checker(arguments.port), time.monotonic() + arguments.seconds
    seed, differences = arguments.seed, []
    while seed < arguments.seed + ROUNDS_MIN or time.monotonic() < deadline:
        differences += checker.run_round(seed)
        seed += 1
    print(*(f"{count:8} {what}" for what, count in checker.counts.most_common()), sep="\n")
    print(f"seeds {arguments.seed} to {seed - 1}: {len(differences)} differences")
    assert checker.counts["compared"] > (seed - arguments.seed) * QUERIES_PER_ROUND / 2, "most queries were not pushed down"
    excluded = sum(count for what, count in checker.counts.items() if what.startswith("excluded"))
    assert excluded < checker.counts["compared"] / 10, "too many differences were excluded"
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
