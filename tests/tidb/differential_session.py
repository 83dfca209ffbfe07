"""Loads the operands of the differential test, and runs cases with and without push-down."""

import itertools
import random
import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pymysql
from differential_cases import ZONE, Case
from differential_values import KINDS, Kind

ROWS_PER_CASE = 144
BLOCKED = re.compile(r"Scalar function '.*'\(signature: (\w+), return type: (.*)\) is not supported")
PLANNER_WARNING = re.compile(b"AGG_TO_COP|boolean context")
Operands = tuple[str | bytes | None, ...]


@dataclass
class Outcome:
    values: dict[int, bytes | None]
    warnings: list[int]
    error: int = 0


def kind_of(column: str) -> Kind:
    return KINDS[column.split("_")[0]]


def combinations(columns: tuple[str, ...], seed: int) -> list[Operands]:
    """Returns all combinations of the columns' values, or a sample if there are too many."""
    rows = list(itertools.product(*([*kind_of(column).values, None] for column in columns)))
    return rows if len(rows) <= ROWS_PER_CASE else random.Random(seed).sample(rows, ROWS_PER_CASE)


def literal(value: str | bytes | None) -> str:
    if isinstance(value, bytes):
        return f"x'{value.hex()}'"
    return "NULL" if value is None else f"'{pymysql.converters.escape_string(value)}'"


class Session:
    def __init__(self, port: int) -> None:
        # Without decoders, results stay the bytes that TiDB sent.
        self.connection = pymysql.connect(host="127.0.0.1", port=port, user="root", autocommit=True, use_unicode=False, conv={})
        self.cursor: Any = self.connection.cursor()
        self.zone = ZONE
        self.is_reference = False
        self.operands: list[Operands] = []
        self.rows: dict[tuple[str, ...], range] = {}
        self.query("SET tidb_executor_concurrency = 1")
        self.query("SET NAMES utf8mb4 COLLATE utf8mb4_bin")

    def query(self, statement: str) -> list[Any]:
        self.cursor.execute(statement)
        return list(self.cursor.fetchall())

    def load(self, cases: list[Case], seed: int) -> None:
        """Fills one wide table. Each combination of columns gets its own range of rows."""
        for statement in ["DROP DATABASE IF EXISTS", "CREATE DATABASE", "USE"]:
            self.query(f"{statement} differential")
        self.query(f"SET sql_mode = '', time_zone = '{ZONE}'")
        definitions = "".join(sorted({f"{name} {kind_of(name).sql_type} NULL, " for case in cases for name in case.columns}))
        # If n alone were unique, the planner would remove the aggregate.
        self.query(f"CREATE TABLE operands (n INT, pad INT DEFAULT 0, {definitions} PRIMARY KEY (n, pad) CLUSTERED)")
        self.query("CREATE TABLE sink (n INT)")
        for columns in sorted({case.columns for case in cases}):
            start = len(self.operands)
            self.operands += combinations(columns, seed)
            self.rows[columns] = range(start, len(self.operands))
            rows = (", ".join([str(n), *map(literal, self.operands[n])]) for n in self.rows[columns])
            self.query(f"INSERT INTO operands ({', '.join(['n', *columns])}) VALUES ({'), ('.join(rows)})")
        self.query("SET sql_mode = DEFAULT")

    def run(self, case: Case, rows: range) -> Outcome:
        if self.zone != case.zone:
            self.zone = case.zone
            self.query(f"SET time_zone = '{case.zone}'")
        try:
            values = {int(n): value for n, value in self.query(case.statement(rows, self.is_reference))}
        except pymysql.DatabaseError as error:
            if not self.connection.open:
                raise
            return Outcome({}, [], error.args[0])
        warnings = self.query("SHOW WARNINGS") if self.cursor.warning_count else []
        return Outcome(values, sorted(int(code) for _, code, text in warnings if not PLANNER_WARNING.search(text)))

    def run_unvectorized(self, case: Case, rows: range) -> Outcome:
        """TiDB has a second evaluator for single rows, and the two disagree on some edge values."""
        self.query("SET tidb_enable_vectorized_expression = OFF")
        outcome = self.run(case, rows)
        self.query("SET tidb_enable_vectorized_expression = ON")
        return outcome

    def pushed_down(self, case: Case) -> str:
        """Returns the expressions that the coprocessor evaluates for a case."""
        plan = self.query("EXPLAIN " + case.statement(self.rows[case.columns], self.is_reference))
        return " ".join(
            row[4].decode(errors="replace") for row in plan if row[2] == b"cop[tikv]" and re.search(b"Agg|Selection", row[0])
        )

    def blocked(self, case: Case) -> list[tuple[str, str]]:
        """Returns the signature and the result type of the outermost blacklisted functions of a case."""
        self.pushed_down(case)
        return BLOCKED.findall("\n".join(text.decode(errors="replace") for _, _, text in self.query("SHOW WARNINGS")))

    @contextmanager
    def blacklist(self, functions: Iterable[str]) -> Iterator[None]:
        rows = ", ".join(f"('{name}', 'tikv', 'differential')" for name in functions)
        self.query(f"INSERT INTO mysql.expr_pushdown_blacklist VALUES {rows}")
        try:
            self.query("ADMIN RELOAD expr_pushdown_blacklist")
            self.is_reference = True
            yield
        finally:
            self.is_reference = False
            self.query("DELETE FROM mysql.expr_pushdown_blacklist WHERE reason = 'differential'")
            self.query("ADMIN RELOAD expr_pushdown_blacklist")
