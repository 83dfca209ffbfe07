"""Generates rows of boundary values, and nested expressions from the templates of the differential test."""

import random
import re
from collections.abc import Iterator
from dataclasses import dataclass

import differential_cases as cases
import differential_values as values
from differential_session import literal
from differential_values import Kind, kind

# More edge values for the kinds of the differential test.
EXTREMES = {
    "int": f"{2**31};{2**53 + 1};1234567890123456789;{1 - 2**63}",
    "real": "5e-324;1.7976931348623157e308;1234567890123456789;1.000000001;1000;1e22",
    "time": "0001-01-01;9999-12-31 23:59:59.999999;2038-01-19 03:14:07.999999",
    "seconds": "9999-12-31 23:59:59",
    "timetext": "9999-12-31 23:59:59.9999999;-838:59:59",
    "jsontext": r'"\ud800";{"\udc00\ud83d": "\\ud800\ud83d\ude00"}',
    "interval": f"{2**63 - 1}:0;{2**61} 0:0;1.{2**64 // 1000 + 7};{2**64 // 7 + 1};{2**64 // 3 + 1}",
    "wide": f"1.{'123' * 10};-{'7' * 19}.{'987' * 10}",
    "timeint": "99991231;99991231235959",
    "json": f'1234567890123456789;{-(2**63)};1e308;1.000000001;"9999-12-31 23:59:59.999999"',
}
KINDS = {
    **values.KINDS,
    **{name: kind(values.KINDS[name].sql_type, *map(str, values.KINDS[name].values), more) for name, more in EXTREMES.items()},
    "tiny": kind("tinyint", "0;1;127;-128"),
    "umedium": kind("mediumint unsigned", "0;1;16777215"),
    "bits": Kind("bit(64)", [b"\0", b"1", b"\x7f" + b"\xff" * 7, b"\xff" * 8]),
    "set": kind("set('b','a','10')", ";a;b,a;10;b,a,10"),
    "char": kind("char(4) collate utf8mb4_general_ci", ";a;A;1;😀😀😀😀"),
    "blob": Kind("blob", [b"", b"\0", b"12", b"\xff" * 300]),
    "micros": kind("time(6)", "0;0.000001;-0.000001;23:59:59.999999;838:59:58.999999;-838:59:59"),
}
COLUMNS = [f"{name}_{copy}" for name in KINDS for copy in range(2)]
NUMERIC = re.compile("int|double|float|decimal")
# A random value in place of one of these would nearly always be a syntax error.
SYNTAX_KINDS = {"path", "wildpath", "regexp", "flags", "layout", "base", "hashbits", "uuid", "vector", "doc"}

FAMILIES = [cases.casts, cases.comparisons, cases.numbers, cases.strings, cases.json, cases.dates, cases.constants]
TEMPLATES = [[template for template in family() if not re.search(r"SYSDATE|UUID\(\)", template)] for family in FAMILIES]
TEMPLATES.append(["UNIX_TIMESTAMP({time|seconds|stamp})", "FROM_UNIXTIME({unix|int})", "CAST({time|stamp} AS DATETIME)"])


@dataclass(frozen=True)
class Expression:
    """A column or a constant, or a template of the differential test and its operands."""

    template: str
    operands: tuple["Expression", ...] = ()

    def __str__(self) -> str:
        texts = (f"({operand})" if operand.operands else str(operand) for operand in self.operands)
        return cases.OPERAND.sub(lambda _: next(texts), self.template) if self.operands else self.template

    def parts(self) -> Iterator["Expression"]:
        """Yields the expression and all that it contains, innermost first."""
        for operand in self.operands:
            yield from operand.parts()
        yield self


def sql_type(column: str) -> str:
    return KINDS[column.split("_")[0]].sql_type


def row(rng: random.Random) -> list[str]:
    """Returns a literal for each of COLUMNS."""
    return [literal(rng.choice([*KINDS[column.split("_")[0]].values, None])) for column in COLUMNS]


def expression(rng: random.Random, depth: int) -> Expression:
    """Returns a column if `depth` is 0."""
    if depth == 0:
        return Expression(rng.choice(COLUMNS))
    template = rng.choice(rng.choice(TEMPLATES))
    slots = cases.OPERAND.findall(template)
    # TiDB folds a call without a column, so one operand is never a constant.
    variable = rng.randrange(len(slots))
    return Expression(template, tuple(operand(rng, slot, depth - 1, index != variable) for index, slot in enumerate(slots)))


def operand(rng: random.Random, slot: str, depth: int, may_be_constant: bool) -> Expression:
    name = rng.choice(slot.split("|"))
    if name not in SYNTAX_KINDS or rng.random() < 0.2:
        if depth > 0 and rng.random() < 0.5:
            return expression(rng, depth)
        if rng.random() < 0.3:
            name = rng.choice(list(KINDS))
    if may_be_constant and rng.random() < 0.25:
        value = rng.choice(KINDS[name].values)
        return Expression(f"({value!s})" if NUMERIC.search(KINDS[name].sql_type) else literal(value))
    return Expression(f"{name}_{rng.randrange(2)}")
