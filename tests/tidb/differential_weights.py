"""Records the collation weights of the coprocessor from a running TiDB.

The file format is described in crates/copr-expr/src/collation/weights.rs.
"""

import argparse
import sys
from collections.abc import Iterator
from pathlib import Path

import pymysql
from pymysql.cursors import Cursor

DIRECTORY = Path(__file__).resolve().parents[2] / "crates/copr-expr/weights"
COLLATIONS = ["utf8mb4_general_ci", "utf8mb4_unicode_ci", "utf8mb4_0900_ai_ci", "gbk_chinese_ci", "gb18030_chinese_ci"]
BLOCK = 2048
SURROGATES = 0xD800
# TiDB fails on this one character. Its weight is the implicit one that the Unicode Collation Algorithm defines.
EXCEPTIONS = {("utf8mb4_0900_ai_ci", 0x2CEA1): bytes.fromhex("FB85CEA1")}


def sort_key(cursor: Cursor, collation: str, text: str) -> bytes:
    charset = collation.split("_")[0]
    cursor.execute(f"SELECT WEIGHT_STRING(CONVERT(%s USING {charset}) COLLATE {collation}) AS w", (text,))
    return bytes(cursor.fetchall()[0][0])


def weights(cursor: Cursor, collation: str) -> Iterator[bytes]:
    """Yields the weight of every code point. One query covers a block, with a marker after each character."""
    marker = "q7z"
    separator = sort_key(cursor, collation, marker)
    for start in range(0, sys.maxunicode, BLOCK):
        if start == SURROGATES:
            yield from [b""] * BLOCK
            continue
        codes = range(start, start + BLOCK)
        text = "".join(marker if (collation, code) in EXCEPTIONS else chr(code) + marker for code in codes)
        block = sort_key(cursor, collation, text).split(separator)[:-1]
        yield from (EXCEPTIONS.get((collation, code), weight) for code, weight in zip(codes, block, strict=True))


def varint(number: int) -> bytes:
    return bytes([number]) if number < 0x80 else bytes([number & 0x7F | 0x80]) + varint(number >> 7)


def runs(table: list[bytes]) -> Iterator[bytes]:
    # The leading byte keeps weights of different lengths in different runs.
    numbers = [int.from_bytes(b"\1" + weight, "big") for weight in table] + [-1]
    start = 0
    while start < len(table):
        step = int(numbers[start + 1] == numbers[start] + 1)
        end = start + 1
        while numbers[end] == numbers[end - 1] + step:
            end += 1
        yield varint(2 * (end - start) + step) + bytes([len(table[start])]) + table[start]
        start = end


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, required=True, help="the MySQL port of a TiDB on this machine")
    with pymysql.connect(host="127.0.0.1", port=parser.parse_args().port, user="root") as connection:
        for collation in COLLATIONS:
            table = list(weights(connection.cursor(), collation))
            (DIRECTORY / f"{collation}.bin").write_bytes(b"".join(runs(table)))


if __name__ == "__main__":
    main()
