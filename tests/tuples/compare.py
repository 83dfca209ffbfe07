"""Compares the tuples of all clients with those of FoundationDB's Python package: `compare.py [--runner LANGUAGE=COMMAND]...`.

The Python client runs in this process. Each other language has a program that reads one hexadecimal key per line. It unpacks the
key, and prints what `answer` returns: a description of the tuple, its key and its range. For other keys it prints `invalid`.
"""

import argparse
import functools
import math
import random
import struct
import subprocess
from uuid import UUID

import fdb.tuple as reference
from ferrite_client import tuples

#: The package gives these two the long form, unlike FoundationDB's specification. We read both forms, and write this one.
SPECIFIED = {2**64 - 1: b"\x1c" + b"\xff" * 8, 1 - 2**64: b"\x0c" + b"\x00" * 8}
EDGES = [sign * (2**bits + step) for bits in [*range(0, 137, 8), 53, 63, 127, 2039] for step in (-1, 0, 1) for sign in (1, -1)]
FLOATS = [0.0, -0.0, 1.0, -1.0, 2.0**53, 2.0**-149, math.inf, -math.inf]


def draw_element(rng: random.Random, depth: int) -> object:
    def draw_float(layout: str) -> float:
        number = struct.unpack(layout, rng.randbytes(struct.calcsize(layout)))[0]
        return rng.choice(FLOATS) if math.isnan(number) or rng.random() < 0.3 else number

    draws = [
        lambda: None,
        lambda: bytes(rng.choices(b"\x00\x01a\xfe\xff", k=rng.randrange(4))),
        lambda: "".join(rng.choices("\0a\xff\ufeff\ufffd\uffff\U0001f600", k=rng.randrange(4))),
        lambda: draw_tuple(rng, depth + 1),
        lambda: rng.choice([edge for edge in EDGES if edge not in SPECIFIED]),
        lambda: rng.choice([1, -1]) * rng.getrandbits(rng.randrange(140)),
        lambda: tuples.Float32(draw_float("f")),
        lambda: draw_float("d"),
        lambda: rng.random() < 0.5,
        lambda: UUID(int=rng.getrandbits(128)),
    ]
    return rng.choice(draws)()


def draw_tuple(rng: random.Random, depth: int = 0) -> tuple:
    return tuple(draw_element(rng, depth) for _ in range(rng.randrange(6 - depth)))


def theirs(element: object) -> object:
    if isinstance(element, tuple):
        return tuple(map(theirs, element))
    return reference.SingleFloat(element) if isinstance(element, tuples.Float32) else element


def describe(element: object) -> str:
    match element:
        case None:
            return "null"
        case bool():
            return str(element).lower()
        case bytes():
            return "b" + element.hex()
        case str():
            return "s" + element.encode().hex()
        case int():
            return f"i{element:x}"
        case tuples.Float32():
            return "f" + struct.pack(">f", element).hex()
        case float():
            return "d" + struct.pack(">d", element).hex()
        case UUID():
            return "u" + element.hex
    return f"({','.join(map(describe, element))})"


def line(elements: tuple, *keys: bytes) -> str:
    return " ".join([describe(elements), *(key.hex() for key in keys)])


def answer(key: bytes) -> str:
    try:
        elements = tuples.unpack(key)
    except ValueError:
        return "invalid"
    return line(elements, tuples.pack(elements), *tuples.range(elements))


def valid_cases(drawn: list[tuple]) -> dict[bytes, str]:
    """Returns keys with their expected lines."""
    cases = {}
    for elements in drawn:
        key, bounds = reference.pack(theirs(elements)), reference.range(theirs(elements))
        cases[key] = line(elements, key, bounds.start, bounds.stop)
    for number, key in SPECIFIED.items():
        assert reference.unpack(key) == (number,)
        cases[key] = cases[reference.pack((number,))] = line((number,), key, key + b"\x00", key + b"\xff")
    return cases


def damaged_cases(rng: random.Random, keys: list[bytes]) -> dict[bytes, str]:
    """The package accepts keys that are cut off, so here the other languages must agree with our Python client."""
    cases = {}
    for key in filter(None, keys):
        at = rng.randrange(len(key))
        damaged = key[:at] + rng.choice([b"", rng.randbytes(1) + key[at + 1 :]])
        # Languages differ in whether they keep the payload of a NaN.
        if (expected := answer(damaged)) == "invalid" or "nan" not in repr(tuples.unpack(damaged)):
            cases[damaged] = expected
    invalid = [b"user", b"\x02a", b"\x02\xed\xa0\x80\x00", b"\x16\x01", b"\x05\x00\xff"]
    invalid += [b"\x05" * 33 + b"\x00" * 33, b"\x05" * 20000]
    return cases | dict.fromkeys(invalid, "invalid")


def check_order(drawn: list[tuple]) -> None:
    by_elements = functools.cmp_to_key(reference.compare)
    keys = [tuples.pack(elements) for elements in sorted(drawn, key=lambda elements: by_elements(theirs(elements)))]
    assert keys == sorted(keys), "the keys do not sort as FoundationDB compares their tuples"


def check(language: str, cases: dict[bytes, str], answers: list[str]) -> None:
    for (key, expected), found in zip(cases.items(), answers, strict=True):
        assert found == expected, f"{language} for the key {key.hex()}:\n{found}\nexpected:\n{expected}"
    print(f"{language}: {len(cases)} keys agree, {answers.count('invalid')} of them invalid")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runner", action="append", default=[])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--count", type=int, default=3000)
    arguments = parser.parse_args()
    rng = random.Random(arguments.seed)
    deepest = functools.reduce(lambda inner, _: (inner,), range(32), ())
    drawn = [draw_tuple(rng) for _ in range(arguments.count)] + [(edge,) for edge in EDGES] + [deepest, (math.nan,)]
    check_order(drawn)
    cases = valid_cases(drawn)
    cases = damaged_cases(rng, list(cases)) | cases
    check("python", cases, [answer(key) for key in cases])
    keys = "".join(key.hex() + "\n" for key in cases)
    for runner in arguments.runner:
        language, command = runner.split("=", 1)
        check(language, cases, subprocess.check_output(command.split(), input=keys, text=True).splitlines())


main()
