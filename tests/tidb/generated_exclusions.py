"""The differences that generated.py accepts, because TiDB's own result is wrong or depends on the order of evaluation."""

import re
from collections.abc import Callable
from dataclasses import dataclass

from generated_queries import Expression

# These evaluate an operand only if its value is required, so the order is defined.
CONDITIONAL = re.compile(r"(IF|IFNULL|COALESCE|ELT)\(|CASE ")


@dataclass(frozen=True)
class Difference:
    expression: Expression
    # The number of TiDB's groups, if the query groups by the expression.
    groups: int | None
    # The message of each side, or an empty one if it returned rows.
    tidb_error: str
    store_error: str
    # Returns TiDB's values of some SQL for the rows that differ, and none if it fails.
    values: Callable[[str], list[bytes | None]]

    def has_null_operand(self) -> bool:
        return any(None in self.values(str(operand)) for operand in self.expression.operands)

    def has_failing_operand(self) -> bool:
        return any(not self.values(str(operand)) for operand in self.expression.operands)

    def casts_to(self, sql_type: str) -> list[Expression]:
        return [part for part in self.expression.parts() if part.template.endswith(f" AS {sql_type})")]


def skips_an_operand(difference: Difference) -> bool:
    """after a NULL or invalid operand, TiDB did not evaluate one that fails"""
    if not difference.store_error or CONDITIONAL.match(difference.expression.template) or not difference.has_failing_operand():
        return False
    return difference.has_null_operand() or None in difference.values(str(difference.expression))


def validates_before_null(difference: Difference) -> bool:
    """TiDB rejected an operand of a regular expression before it reached a NULL one"""
    is_regexp = "REGEXP" in difference.expression.template
    return is_regexp and difference.tidb_error.startswith("(1139,") and difference.has_null_operand()


def ignores_an_error(difference: Difference) -> bool:
    """UNIX_TIMESTAMP of a failing operand is 0 or NULL in TiDB, depending on the function that failed"""
    is_call = difference.expression.template.startswith("UNIX_TIMESTAMP(")
    return is_call and not difference.tidb_error and not difference.store_error and difference.has_failing_operand()


def rejects_tiny_seconds(difference: Difference) -> bool:
    """TiDB's MAKETIME cannot parse the seconds that it has formatted as 1e-05 or -0"""
    is_call = difference.expression.template.startswith("MAKETIME(")
    return is_call and re.search(r"time value: '-?\d+:\d+:(-0|[\d.]+e-\d+)'", difference.tidb_error) is not None


def hides_a_time_in_a_date(difference: Difference) -> bool:
    """TiDB's DATE kept the time of day"""
    return any(b"1" in difference.values(f"{date} <> CAST(CONCAT({date}) AS DATE)") for date in difference.casts_to("DATE"))


def has_an_invalid_year(difference: Difference) -> bool:
    """TiDB's cast returned a YEAR that does not have four digits"""
    return any(b"0" in difference.values(f"{year} + 0 BETWEEN 0 AND 9999") for year in difference.casts_to("YEAR"))


def groups_decimals_wrongly(difference: Difference) -> bool:
    """TiDB's groups do not match its own decimals, which have more digits than they show"""
    values = set(difference.values(str(difference.expression)))
    are_decimals = all(value is None or re.fullmatch(rb"-?\d+\.\d+", value) for value in values)
    return bool(values) and are_decimals and difference.groups not in (None, len(values))


EXCLUSIONS = [
    skips_an_operand,
    validates_before_null,
    ignores_an_error,
    rejects_tiny_seconds,
    hides_a_time_in_a_date,
    has_an_invalid_year,
    groups_decimals_wrongly,
]


def reason_to_exclude(difference: Difference) -> str | None:
    return next((exclusion.__doc__ for exclusion in EXCLUSIONS if exclusion(difference)), None)
