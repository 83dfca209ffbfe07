"""Differences from TiDB that are deliberate. docs/reference/coprocessor-functions.md lists each of them."""

import re


def exclusion(template: str, operands: list[list[bytes | None]], expected: str, actual: str) -> str | None:
    """Returns the reason if a difference in the outermost function of an expression is deliberate.

    `operands` has TiDB's values for each operand, or an empty list for one that fails. `expected` is TiDB's result.
    """
    if "10000-01-01" in expected:
        return "TiDB rounds into the year 10000"
    if "(0 - -9223372036854775808)" in actual:
        return "TiDB wraps around on 0 minus the smallest BIGINT"
    if "INTERVAL {" in template and any(re.search(rb"\d{16}", amount or b"") for amount in operands[1]) and "None" in actual:
        return "TiDB wraps around on an interval with 16 or more digits"
    if template.startswith("UNIX_TIMESTAMP") and operands == [[]]:
        return "TiDB's UNIX_TIMESTAMP ignores an error in its argument"
    return None
