"""Records a sample of TiDB's results. crates/copr-expr/tests/suite/expected.rs describes the format and replays them."""

import itertools
import json
import random
import re
import time
from collections.abc import Iterator
from pathlib import Path

from differential_cases import ZONE, Case, Mode
from differential_session import Outcome, Session, kind_of
from pymysql.constants import FLAG

# A plan with a single function. The second argument of a cast is its type.
SINGLE_CALL = re.compile(r"funcs:max\((?:cast\(([\w.]+), [^()]*(?:\([\d,]+\))?[^()]*|\w+\(([\w., ]+))\)\)->")
# Control flow functions cast their temporal arguments to the type that they already have.
REDUNDANT_CAST = re.compile(r"cast\(([\w.]+\.(?:time_\d(?=, datetime\(6)|dur_\d(?=, time\(4))), \w+\(\d\)(?: BINARY)?\)")
# A plan does not show the types of literals.
LITERAL = re.compile(r"'|\b(\d+|0x\w+)$|NULL\)| IN \(-?\d")
ROWS_PER_SIGNATURE = 6
# Parsers and matchers have many more branches than other functions.
THOROUGH = re.compile(r"CastStringAs(?!String)|Regexp|Like|Strcmp|Json(Extract|Set|Remove)|DateFormat|AddDateDatetime(Str|Dec)")
THOROUGH_ROWS = 60


def cell(value: bytes | None) -> str | list[int] | None:
    try:
        return None if value is None else value.decode()
    except UnicodeDecodeError:
        return list(value or b"")


def result_type(session: Session, case: Case, declared: str) -> str:
    """Adds what TiDB leaves out when it prints a type."""
    if "string" in declared and not re.search(r"CHAR\(\d", case.sql):
        declared = "varchar"
    session.query(f"SELECT {case.sql} v FROM operands LIMIT 0")
    if session.cursor._result.fields[0].flags & FLAG.UNSIGNED:
        declared += " unsigned"
    if case.sql.startswith("CAST"):
        return declared + (" collate utf8mb4_bin" if " AS CHAR" in case.sql else "")
    return declared + "".join(kind_of(case.columns[0]).sql_type.partition(" collate")[1:])


def sample(session: Session, case: Case, args: list[str], count: int) -> list[list[object]]:
    """Takes rows in turn from each class of result, so that NULL does not crowd out values, warnings and errors."""
    rows = session.rows[case.columns]
    classes: dict[object, list[tuple[int, Outcome, list[object]]]] = {}
    for n in random.Random(case.sql).sample(rows, min(len(rows), 4 * count)):
        outcome = session.run(case, range(n, n + 1))
        value = outcome.values.get(n)
        operands = dict(zip(case.columns, session.operands[n], strict=True))
        inputs = [cell(x) if isinstance(x := operands.get(arg, arg), bytes) else x for arg in args]
        key = (value is None, value if value in (b"0", b"1", b"") else None, outcome.error, *outcome.warnings)
        classes.setdefault(key, []).append((n, outcome, [inputs, outcome.error or cell(value), *outcome.warnings]))
    ordered = sorted(classes.values(), key=lambda members: None in members[0][1].values.values())
    turns = (member for turn in itertools.zip_longest(*ordered) for member in turn if member)
    undisputed = (line for n, outcome, line in turns if outcome == session.run_unvectorized(case, range(n, n + 1)))
    return list(itertools.islice(undisputed, count))


def entries(session: Session, plans: dict[Case, str]) -> Iterator[object]:
    calls: dict[str, list[tuple[Case, list[str], str]]] = {}
    for case, plan in plans.items():
        call = SINGLE_CALL.search(REDUNDANT_CAST.sub(r"\1", plan).replace('"', ""))
        if call and case.mode is Mode.VALUE and case.zone == ZONE and not LITERAL.search(case.sql):
            args = (call[1] or call[2]).replace("differential.operands.", "").split(", ")
            signature, declared = session.blocked(case)[0]
            calls.setdefault(signature, []).append((case, args, declared))
    yield {"zone": ZONE, "now": int(time.time())}
    for signature, cases in sorted(calls.items()):
        count = max(2, (THOROUGH_ROWS if THOROUGH.match(signature) else ROWS_PER_SIGNATURE) // len(cases))
        for case, args, declared in cases:
            types = [kind_of(arg).sql_type if arg in case.columns else "int" if arg.isdigit() else "varchar" for arg in args]
            yield {"call": signature, "args": types, "result": result_type(session, case, declared)}
            yield from sample(session, case, args, count)


def record(session: Session, plans: dict[Case, str], path: Path) -> None:
    path.write_text("".join(json.dumps(entry, separators=(",", ":")) + "\n" for entry in entries(session, plans)))
