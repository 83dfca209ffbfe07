"""The expressions of the differential test.

In a template, `{int}` is a column of that kind, and `{int|real}` gives one case for each kind.
"""

import itertools
import re
from collections.abc import Iterator
from dataclasses import dataclass
from enum import Enum

OPERAND = re.compile(r"\{([a-z|]+)\}")
ZONE = "America/New_York"

NUMBER = "{int|uint|real|dec|wide}"
DATE = "{date|time|stamp}"
TYPES = ["int", "real", "dec", "str", "time", "dur", "json"]
COLLATED = ["general", "unicode", "ai", "nopad", "latin", "gbk", "gbkbin", "gb", "gbbin", "bytes"]
SIMPLE_UNITS = ["MICROSECOND", "SECOND", "MINUTE", "HOUR", "DAY", "WEEK", "MONTH", "QUARTER", "YEAR"]
CLOCK_UNITS = ["_".join(pair) for pair in itertools.combinations(["DAY", "HOUR", "MINUTE", "SECOND", "MICROSECOND"], 2)]


class Mode(Enum):
    """TiDB pushes few projections down, so a value is read through an aggregate over groups of one row."""

    VALUE = "SELECT /*+ AGG_TO_COP(), HASH_AGG() */ n, MAX({sql}) v FROM operands WHERE {rows} GROUP BY n"
    FILTER = "SELECT n, 1 FROM (SELECT * FROM operands WHERE {rows} {barrier}) t WHERE {sql}"
    STRICT = "INSERT INTO sink SELECT /*+ AGG_TO_COP() */ COUNT({sql}) FROM operands WHERE {rows}"


@dataclass(frozen=True)
class Case:
    sql: str
    columns: tuple[str, ...]
    mode: Mode
    zone: str

    def statement(self, rows: range, is_reference: bool) -> str:
        # A condition without a function cannot be blacklisted, but it cannot be pushed below a LIMIT either.
        barrier = f"LIMIT {len(rows)}" if is_reference else ""
        return self.mode.value.format(sql=self.sql, barrier=barrier, rows=f"n >= {rows.start} AND n < {rows.stop}")


def calls(names: str, args: str) -> list[str]:
    return [f"{name}({args})" for name in names.split()]


def casts() -> Iterator[str]:
    common = "int|uint|real|dec|wide|time|date|dur|json"
    for target in ["SIGNED", "UNSIGNED", "DOUBLE", "FLOAT", "DECIMAL(5,2)", "DECIMAL(65,20)"]:
        yield f"CAST({{{common}|numtext|bit|enum|float}} AS {target})"
    for target in ["CHAR", "CHAR(3)", "BINARY", "BINARY(4)"]:
        yield f"CAST({{{common}|str|bytes|gbk|float|year|bit|enum|stamp|vector}} AS {target})"
    for target in ["DATE", "DATETIME", "DATETIME(3)", "TIME", "TIME(2)"]:
        yield f"CAST({{timeint|timereal|timedec|timetext|time|date|stamp|dur|json|year}} AS {target})"
        yield f"CAST(CAST({{time|dur}} AS JSON) AS {target})"
    yield f"CAST({{{common}|jsontext|bytes|fixed|stamp|year|bit|enum}} AS JSON)"
    yield from ["CAST({vector} AS VECTOR(2))", "CAST({bytes} AS CHAR CHARSET gbk)", "CAST({dur|small} AS YEAR)"]


def comparisons() -> Iterator[str]:
    for operator in ["<", "<=", ">", ">=", "=", "!=", "<=>"]:
        yield from (f"{{{kind}}} {operator} {{{kind}}}" for kind in [*TYPES, "vector"])
    yield from ["{int|uint|wide|bit|enum|numtext} < {uint|dec}", "{stamp} <= {date|time}", "{str} = {enum}", "{int} <=> {uint}"]
    for x in (f"{{{kind}}}" for kind in TYPES):
        yield from [f"{x} IN ({x}, {x})", f"IF({{position}}, {x}, {x})", f"IFNULL({x}, {x})", f"COALESCE({x}, {x})"]
        yield from [f"CASE WHEN {{position}} THEN {x} WHEN {{position}} THEN {x} END", f"{x} IS NULL", f"NOT {x}"]
    for x in (f"{{{kind}}}" for kind in ["str", *COLLATED]):
        yield from [f"STRCMP({x}, {x})", f"{x} LIKE {x}", f"FIELD({x}, {x})", f"{x} IN ('A', 'e', '中文')"]
    yield from ["{vector|enum} IS NULL", "{int} IN ({uint}, {int})", "FIELD({int}, {int}, {small})", "FIELD({real}, {real})"]
    yield from [
        f"{NUMBER} IS TRUE",
        f"{NUMBER} IS FALSE",
        f"ISTRUE_WITH_NULL({NUMBER})",
        "CONCAT(COALESCE({date|stamp}, {time}))",
    ]
    yield from ["IF({small}, 1 / {small}, {dec})", "IF({position}, {enum|bit}, {enum|bit})", "{position} OR 1 / {position}"]


def numbers() -> Iterator[str]:
    for operator in ["+", "-", "*", "/", "DIV", "%"]:
        yield from [f"{{int|uint}} {operator} {{int|uint}}", f"{{real}} {operator} {{real}}"]
        large = {"*": "long|wide", "/": "long"}.get(operator, "wide")
        yield from [f"{{dec|{large}}} {operator} {{dec|{large}|udec}}", f"{{huge}} {operator} {{udec}}"]
        yield f"CONCAT({{dec}} / 7 {operator} {{dec}})"
    yield from (f"{{int}} {operator} {{int|real}}" for operator in ["AND", "OR", "XOR", "&", "|", "^", "<<", ">>"])
    yield from calls("- ~ ABS CEIL FLOOR ROUND SIGN", NUMBER)
    yield from calls("SQRT LN LOG2 LOG10 EXP SIN COS COT ASIN ACOS ATAN RADIANS DEGREES", "{ramount}")
    yield from calls("LOG POW ATAN2", "{ramount}, {ramount}")
    yield from ["{huge} + {wide}", "RAND({int})", "CONV({numtext}, {base}, {base})"]
    yield from calls("VEC_AS_TEXT VEC_DIMS VEC_L2_NORM", "{vector}")
    yield from calls("VEC_L1_DISTANCE VEC_L2_DISTANCE VEC_COSINE_DISTANCE VEC_NEGATIVE_INNER_PRODUCT", "{vector}, {vector}")


def strings() -> Iterator[str]:
    yield from calls("LENGTH BIT_LENGTH CHAR_LENGTH ASCII HEX LTRIM RTRIM REVERSE UPPER LOWER", "{str|bytes|gbk|gb|latin|enum}")
    yield from calls("MD5 SHA1 CRC32 UNCOMPRESSED_LENGTH", "{str|bytes|bit}")
    yield from calls("CONCAT CONCAT_WS REPLACE", "{str|bytes}, {str}, {str}")
    yield from calls("RIGHT SUBSTRING", "{subject|bytes}, {int}")
    yield from calls("UUID_VERSION UUID_TIMESTAMP", "{uuid}")
    yield from ["SUBSTRING({subject|bytes}, {small}, {int})", "HEX({int})", "SPACE({int})", "SHA2({bytes}, {hashbits})"]
    yield from ["ELT({position}, {str}, {str})", "UUID_VERSION(UUID())"]
    yield from calls("REGEXP_LIKE REGEXP_SUBSTR REGEXP_INSTR", "{subject}, {regexp}")
    yield from ["REGEXP_LIKE({subject}, {regexp}, {flags})", "REGEXP_SUBSTR({subject}, 'a.', {position}, {position})"]
    yield from ["REGEXP_INSTR({subject}, '[a2]', {position}, {position}, {position})", "{general|str} REGEXP '^A'"]
    yield from ["REGEXP_REPLACE({subject}, {regexp}, {replacement})", "REGEXP_REPLACE({subject}, 'a', '-', {position}, {small})"]


def json() -> Iterator[str]:
    yield from calls("JSON_TYPE JSON_LENGTH JSON_UNQUOTE JSON_VALID", "{json|jsontext}")
    yield from calls("JSON_EXTRACT JSON_REMOVE JSON_LENGTH", "{doc}, {path|wildpath}")
    yield from calls("JSON_SET JSON_INSERT JSON_REPLACE JSON_ARRAY_APPEND", "{doc}, {path}, {doc}")
    yield from calls("JSON_MERGE JSON_MERGE_PATCH JSON_CONTAINS JSON_ARRAY", "{doc}, {json}")
    yield from calls("JSON_MERGE JSON_MERGE_PATCH", "{doc}, {doc}, {doc}")
    yield from ["JSON_VALID({int})", "{json} MEMBER OF ({doc})", "JSON_OBJECT({flags}, {json}, {flags}, {doc})"]
    yield from [
        "JSON_CONTAINS({doc}, '1', {path})",
        "JSON_EXTRACT({doc}, {path}, '$**.a')",
        "JSON_SET({doc}, {wildpath}, 1, '$.b', 2)",
    ]
    yield from [
        "CONCAT(JSON_ARRAY({str|bytes|time|date|dur|real|dec}, {position} > 1))",
        "JSON_TYPE(CAST({time|date|dur|bytes} AS JSON))",
    ]


def dates() -> Iterator[str]:
    yield from calls("DATE YEAR MONTH MONTHNAME DAYOFMONTH DAYOFWEEK DAYOFYEAR WEEK WEEKOFYEAR", DATE)
    yield from calls("HOUR MINUTE SECOND MICROSECOND TIME_TO_SEC", "{dur|time}")
    yield from [f"WEEK({DATE}, {{small}})", f"DATE_FORMAT({DATE}, {{layout}})", f"DATEDIFF({DATE}, {{time}})"]
    yield from (f"TIMESTAMPDIFF({unit}, {{time}}, {{time}})" for unit in SIMPLE_UNITS)
    yield from ["FROM_DAYS({days})", "MAKEDATE({days}, {days})", "MAKETIME({small|uint}, {small}, {ramount})"]
    yield from ["FROM_UNIXTIME({unix}, {layout})"]
    yield from ["SYSDATE() > {time}", "SYSDATE(3) > {time}"]
    amount = "INTERVAL {small|amount|ramount|interval}"
    for function, unit in [("DATE_ADD", "MONTH"), ("DATE_SUB", "SECOND")]:
        yield f"{function}({{timetext|timeint|timereal|timedec|time|date}}, {amount} {unit})"
    for unit in ["DAY", "SECOND", "HOUR_MINUTE"]:
        yield from calls("DATE_ADD DATE_SUB", f"{{dur}}, {amount} {unit}")
    for unit in [*SIMPLE_UNITS, *CLOCK_UNITS, "YEAR_MONTH"]:
        yield f"DATE_ADD({{stamp}}, INTERVAL {{amount|interval}} {unit})"
    yield "DATE_SUB({date}, INTERVAL {int|uint} DAY)"


def constants() -> Iterator[str]:
    yield from ["{int} IN (7, -7, 18446744073709551615, NULL)", "{uint} IN (-1, 7)", "{real} > -0.5e0", "{dec|wide} * -1.50"]
    yield from [
        "{time|date} >= '2024-02-29'",
        "{dur} < TIME '12:00:00.5'",
        "{vector} = '[1,2]'",
        "{enum} IN ('a', 'b')",
        "{enum} = 2",
    ]
    yield from ["{bit|int} = b'1'", "{bit|dec|real} + 0x41", "IFNULL({int|str|time|json}, NULL)", "{doc}->>'$.a'"]
    yield from ["{str} = 'A' COLLATE utf8mb4_general_ci", "{str} COLLATE utf8mb4_unicode_ci = 'SS'", "BINARY {general} = 'a'"]
    yield from (f"{{subject|general}} LIKE {pattern}" for pattern in ["'a%b%d'", "'aa%aa'", "'%_b_%'", "'!%' ESCAPE '!'"])


def expand(templates: list[str], mode: Mode, zone: str = ZONE) -> Iterator[Case]:
    for template in templates:
        for kinds in itertools.product(*(choices.split("|") for choices in OPERAND.findall(template))):
            columns = tuple(f"{kind}_{kinds[:index].count(kind)}" for index, kind in enumerate(kinds))
            yield Case(OPERAND.sub("{}", template).format(*columns), columns, mode, zone)


def all_cases() -> Iterator[Case]:
    yield from expand([*casts(), *comparisons(), *numbers(), *strings(), *json(), *dates(), *constants()], Mode.VALUE)
    zoned = ["UNIX_TIMESTAMP({time|seconds|stamp})", "FROM_UNIXTIME({unix|int})", "{stamp} > '2024-03-10 05:00:00'"]
    for zone in [ZONE, "Europe/Berlin", "+05:45", "UTC"]:
        yield from expand(zoned, Mode.VALUE, zone)
    yield from expand(["{int|real|dec|numtext|time|dur|bit|enum}", "{position} > 0 AND {dec} + {small} < 3"], Mode.FILTER)
    strict = [f"CAST({{real|wide|numtext|json}} AS {target})" for target in ["UNSIGNED", "DOUBLE", "DECIMAL(5,2)", "CHAR(3)"]]
    strict += [
        "CAST({timetext|timeint} AS DATETIME)",
        "CAST({timetext|timeint} AS TIME)",
        "1 / {real|dec}",
        "{date} + INTERVAL 1 DAY",
    ]
    yield from expand(strict, Mode.STRICT)
