"""Compares the coprocessor's scalar functions with TiDB's own.

Each case runs twice on one cluster: pushed down, and with its functions in mysql.expr_pushdown_blacklist. Values, warning codes
and error codes must be equal, and every signature must have been pushed down. Where TiDB's vectorized and row evaluators disagree,
either result passes. The test replaces the database `differential`.
"""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

from differential_cases import Case, all_cases
from differential_record import record
from differential_session import Outcome, Session

CRATE = Path(__file__).resolve().parents[2] / "crates/copr-expr"
# The store returns a limited number of warnings for one request.
ROWS_PER_QUERY = 24
# These functions only occur inside others.
INNER_FUNCTIONS = ["to_binary", "from_binary", "uuid", "sysdate"]
# These are on TiDB's push-down list, but its planner folds PI() and never assigns the others.
UNREACHABLE = {"PI", "CeilIntToDec", "FloorIntToDec", "PeriodAdd", "PeriodDiff"}
# TiDB shows clients only these codes from a store, and 1105 for the others. The recorded results keep the exact codes.
FORWARDED_CODES = {0, 1292, 1365, 1690}

Query = tuple[Case, range]


def codes(outcome: Outcome) -> list[int]:
    error, *warnings = (code if code in FORWARDED_CODES else 1105 for code in [outcome.error, *outcome.warnings])
    return [error, *sorted(warnings)]


def agree(expected: Outcome, actual: Outcome) -> bool:
    return codes(expected) == codes(actual) and expected.values == actual.values


def split(queries: list[Query], size: int) -> list[Query]:
    return [(case, rows[start : start + size]) for case, rows in queries for start in range(0, len(rows), size)]


def differences(session: Session, cases: list[Case], functions: set[str]) -> Iterator[str]:
    """A query that fails or differs runs again on fewer rows, because one error hides the results of all other rows."""
    queries = [(case, session.rows[case.columns]) for case in cases]
    differing: dict[Case, dict[range, tuple[Outcome, Outcome]]] = {}
    for size in [ROWS_PER_QUERY, 4, 1]:
        with session.blacklist(functions):
            references = {query: session.run(*query) for query in split(queries, size)}
        queries = []
        for (case, rows), expected in references.items():
            if expected.error and size > 1:
                queries.append((case, rows))
            elif not agree(expected, actual := session.run(case, rows)):
                queries.append((case, rows))
                # A difference in a batch is reported only if no part of the batch shows one.
                others = {batch: pair for batch, pair in differing.get(case, {}).items() if rows.start not in batch}
                differing[case] = others | {rows: (expected, actual)}
    with session.blacklist(functions):
        for case, batches in differing.items():
            lines = [
                f"  {[session.operands[n] for n in rows]}: TiDB {expected}, store {actual}"
                for rows, (expected, actual) in batches.items()
                if not agree(session.run_unvectorized(case, rows), actual)
            ]
            if lines:
                yield "\n".join([f"{case.sql} ({case.mode.name}, {case.zone}) differs in {len(lines)} queries:", *lines[:3]])
    print(f"{sum(map(len, differing.values()))} queries were also compared with TiDB's row evaluator")


def missing_signatures(session: Session, pushed: list[Case], functions: set[str]) -> set[str]:
    """A plan does not name signatures, but the warning for a blacklisted function does."""
    missing = set(re.findall(r"^ +\d+ (\w+)\(", (CRATE / "src/function/table.rs").read_text(), re.MULTILINE))
    total = len(missing)
    for names in [functions, INNER_FUNCTIONS]:
        with session.blacklist(names):
            missing -= {signature for case in pushed for signature, _ in session.blocked(case)}
    print(f"{total - len(missing)} of {total} signatures were pushed down")
    return missing - UNREACHABLE


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True, help="the MySQL port of a TiDB on this machine")
    parser.add_argument("--seed", type=int, default=0, help="selects the rows of cases with too many combinations")
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("--only", default="", metavar="REGEXP", help="run matching expressions, without the coverage check")
    choice.add_argument("--record", action="store_true", help="write TiDB's results for the Rust tests instead of comparing")
    arguments = parser.parse_args()

    cases = [case for case in all_cases() if re.search(arguments.only, case.sql)]
    if not cases:
        parser.error(f"no expression matches {arguments.only}")
    session = Session(arguments.port)
    session.load(cases, arguments.seed)
    plans = {case: session.pushed_down(case) for case in cases}
    functions = {name for plan in plans.values() for name in re.findall(r"(\w+)\(", plan)} - {"max", "count"}
    # In the blacklist, "div" means integer division.
    functions.add("/")
    if arguments.record:
        with session.blacklist(functions):
            record(session, plans, CRATE / "tests/expected.jsonl")
        return 0

    failures = [f"{case.sql} was not pushed down" for case in cases if not plans[case]]
    with session.blacklist(functions):
        failures += [
            f"{case.sql} was pushed down in the reference run" for case in cases if "operands" in session.pushed_down(case)
        ]
    if not arguments.only:
        missing = missing_signatures(session, [case for case in cases if plans[case]], functions)
        failures += [f"signature {name} was never pushed down" for name in sorted(missing)]
    failures += differences(session, cases, functions)
    rows = sum(len(session.rows[case.columns]) for case in cases)
    print(*failures, f"{len(cases)} expressions, {rows} rows, {len(failures)} failures", sep="\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
