"""Edge values for the differential test. Each kind of operand is a column type and its values; NULL is added to all."""

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Kind:
    sql_type: str
    values: Sequence[str | bytes]


def kind(sql_type: str, *lists: str) -> Kind:
    """Takes values separated by semicolons."""
    return Kind(sql_type, [value for values in lists for value in values.split(";")])


TEXT = "varchar(300) collate utf8mb4_bin"
WORDS = ";a;A;a ; a;a\t;ab;aB c;á;é;e;中文;啊;%;a_;%b%;\\%;_"
UNICODE_WORDS = WORDS + ";ß;ss;😀;😁;İıǅᾀ;a\u0301"

KINDS = {
    "int": kind("bigint", f"0;1;-1;2;-7;64;3037000500;{2**63 - 1};{-(2**63)}"),
    "uint": kind("bigint unsigned", f"0;1;7;{2**32};{2**63 - 1};{2**63};{2**64 - 1}"),
    "small": kind("int", "0;1;2;3;4;5;6;7;-1;-2;13;59;-400;900"),
    "position": kind("int", "1;2;0;3"),
    "real": kind("double", "0;1;-1;0.5;-0.5;2.5;-3.5;0.1;123.456;1e-20;9.223372036854776e18;2e19;1e100;-1.7e308"),
    "float": kind("float", "0;0.1;-2.5;16777217;3e38"),
    "dec": kind("decimal(14,3)", "0;1;-1;0.5;-0.499;2.5;-2.5;3;0.001;123.456;99999999999.999"),
    "udec": kind("decimal(20,0) unsigned", f"0;3;{2**63};{2**64}"),
    "wide": kind("decimal(65,30)", f"0;1;-3;1e-30;-0.5;{2**63}.5;170141183.5;{'9' * 35}.{'9' * 30};-{'12345' * 7}.678"),
    "long": kind("decimal(36,18)", f"0;-3;1e-18;123456789.987654321;{'9' * 18}.{'9' * 18}"),
    "huge": kind("decimal(65,0)", f"0;7;{2**127 - 1};{-(2**127)};{2**127};{'9' * 65}"),
    "amount": kind("decimal(8,2)", "0;1;-1;1.5;-2.5;12.07;59.99;400;-999999"),
    "ramount": kind("double", "0;1;-1;1.5;-2.5;12.07;59.25;400;1e7"),
    "bit": Kind("bit(12)", [b"\0", b"\1", b"A", b"\x0f\xff"]),
    "enum": kind("enum('b','a','10')", "a;b;10;"),
    "year": kind("year", "0000;1901;2024;2155"),
    "str": kind(TEXT, UNICODE_WORDS),
    "general": kind("varchar(20) collate utf8mb4_general_ci", UNICODE_WORDS),
    "unicode": kind("varchar(20) collate utf8mb4_unicode_ci", UNICODE_WORDS),
    "ai": kind("varchar(20) collate utf8mb4_0900_ai_ci", UNICODE_WORDS),
    "nopad": kind("varchar(20) collate utf8mb4_0900_bin", UNICODE_WORDS),
    "latin": kind("varchar(20) collate latin1_bin", WORDS),
    "gbk": kind("varchar(20) collate gbk_chinese_ci", WORDS),
    "gbkbin": kind("varchar(20) collate gbk_bin", WORDS),
    "gb": kind("varchar(20) collate gb18030_chinese_ci", WORDS, "ß;😀;€"),
    "gbbin": kind("varchar(20) collate gb18030_bin", WORDS, "ß;😀;€"),
    "bytes": Kind(
        "varbinary(20)", [b"", b"a", b"A", b"a ", b"a\0", b"_", b"%\xff", b"\xd6\xd0", b"\xe4\xb8\xad", b"\5\0\0\0\xff"]
    ),
    "fixed": Kind("binary(3)", [b"", b"a", b"12", b"\xff\xfe"]),
    "numtext": kind(
        TEXT,
        "; ;0;-0;+5; 12 ;-12;1.5;-2.5;.5;5.;.;-;12abc;abc;1e3;1.50e1;1.5E-2;1e;1e+;1e400;-1e400;1e-400;0x1F;1.2.3;007;fF;zz",
        f"{2**63 - 1};{2**63};{-(2**63)};{-(2**63) - 1};{2**64 - 1};{2**64};0.{'3' * 90};999.995",
    ),
    "date": kind(
        "date", "0000-00-00;2024-00-00;2024-02-00;0001-01-01;1999-12-31;2021-01-03;2024-01-31;2024-02-29;2024-12-30;9999-12-31"
    ),
    "time": kind(
        "datetime(6)",
        "0000-00-00;2024-02-00 01:02:03;0000-01-01;1969-12-31 19:00:01;2023-01-01;2023-12-31 23:59:59.999999",
        "2024-01-31 12:00:00.5;2024-02-29;2024-02-29 12:00:00.123456;9999-12-31 23:59:59.25",
        # New York skips 02:00 to 03:00 on the first of these days, and repeats 01:00 to 02:00 on the second.
        "2024-03-10 01:59:59.75;2024-03-10 02:30:00;2024-11-03 01:30:00",
    ),
    "seconds": kind("datetime", "0000-00-00;1960-01-01;2024-03-10 02:30:00;2024-11-03 01:30:00;2024-10-27 02:30:00;3001-01-20"),
    "stamp": kind("timestamp(3)", "0000-00-00;1970-01-02;2024-03-10 03:00:00;2024-11-03 01:30:00.125;2038-01-18 22:14:07"),
    "dur": kind("time(4)", "0;00:00:01;-00:00:00.5;12:34:56.789;23:59:59.9999;-25:00:01.25;838:59:59;-838:59:59"),
    "timetext": kind(
        TEXT,
        ";x;0;0000-00-00;00-00-00;2024-00-10;2024-02-29;2023-02-29;2024-13-01;24-1-2;70/1/2;2024.01.02;2024-01; 2024-01-02 ",
        "20240102;240102;24012;2401021;2401021011;24010210111;20240102101112;20240102101112.5;20240102.1011;2024010210111",
        "2024-01-02 10;2024-01-02 10:11;2024-01-02T10:11:12;2024-01-02 24:00:00;2024-12-31 23:59:59.9999999",
        "2024-01-02 10:11:12Z;2024-01-02 10:11:12.5+05:30;2024-01-02 10:11:12-0800;2024-01-02 10:11:12+15:00",
        "2024-01-02 10:11:12 PM;2024-01-02 10:11:12.5x;2024-01-02x;2024-03-10 02:30:00;10000-01-01;2024--01--02",
        "10:11;10:11:12.345;-1 10:11:12;34 22;101112;1:60:00;839:00:00;838:59:59.5;- 5;12:;1 : 2;10:11x;59.999",
    ),
    "timeint": kind(
        "bigint", "0;-101;100;101;691231;700100;991231;8385959;8390000;20240229;20230229;20240100;240102101112;20241231235959"
    ),
    "timereal": kind("double", "0;0.05;101.5;-101112.5;20240229.9;240102101112.25;20241231235959.5;1e15"),
    "timedec": kind("decimal(22,7)", "0;0.5;101.5;-101112.5;20240229.9;240102101112.1234567;20241231235959.9999999"),
    "unix": kind("decimal(20,7)", "0;-0.1;1.9999995;1710054000;1730611800.5;1730615400;32536771199;32536771200"),
    "days": kind("int", "-1;0;69;70;365;366;2024;9999;739310;3652424;3652425;3652500"),
    "interval": kind(TEXT, ";1;-1; +2 ;1.5;x;3x;1:2;-1 2:3;1 2:3:4.5;1-2-3-4-5-6;99999999"),
    "layout": kind(
        TEXT, ";0;%Y %y %M %b %m %c %d %e %D %j;%W %a %w %U %u %V %v %X %x;%H %k %h %I %l %p %i %S %s %f;%T %r %% %q 年%"
    ),
    "base": kind("int", "2;10;-10;16;-16;36;1"),
    "hashbits": kind("int", "0;1;224;256;384;512"),
    "uuid": kind(
        TEXT,
        "x;1b4e28ba-2fa1-11d2-883f-0016d3cca427;{1b4e28ba-2fa1-41d2-883f-0016d3cca427};1ef4e28b2fa161d2883f0016d3cca427",
        "0190163d-8694-739b-aea5-966c26f8ad91;00000000-0000-1000-8000-000000000000",
    ),
    "subject": kind(TEXT, ";abc abd;ABC;a\nb;中文 12 ٣é;a{b}&[x]<;aaa"),
    "regexp": kind(TEXT, r";ab.;^b|c$;a.b;(a)(b);a*;\d+;\w+\b;[^\W\d];\p{Han};a{2};a{b;[[:upper:]];[&&[];\Q[x]\E;\141;\<;("),
    "flags": kind(TEXT, ";i;ic;m;s;z"),
    "replacement": kind(TEXT, r";-;<\0>;\2\1;$1\\;文"),
    "json": kind(
        "json",
        f'null;true;false;0;1;1.0;-2.5;1e20;{2**64 - 1};"";"a";"12.5x";"2024-01-02 10:11:12";"\\"é\\n\\u2028"',
        '[];[1];[1, "a", [2, null]];{};{"a": 1};{"a": null, "c": 2};{"a": {"a": [1, 2], "b": true}, "b c": [{"a": 3}]}',
    ),
    "doc": kind("json", '1;[];[1, "a", [2, null]];{"a": 1};{"a": {"a": [1, 2], "b": true}, "b c": [{"a": 3}]}'),
    "jsontext": kind(
        TEXT,
        f';x;null; 1 ;01;-0;1.10;1e400;1e-16;{2**63};{2**64};"a\\u00e9\\ud83d\\ude00\\t";"a"b";"a;[1,];[1] 2',
        '{"b": 1, "aa": [true], "b": 2}',
        "[" * 101 + "]" * 101,
        "[" * 102 + "]" * 102,
    ),
    "path": kind(TEXT, '$;$.a;$.z;$.a.a[1];$."b c"[0].a;$[0];$[1];$[5];$[last];$[2][last - 1]; $ . a [0]'),
    "wildpath": kind(TEXT, "$.*;$[*];$**.a;$**[0];$[0 to 1];$[1 to last];$[2 to 1];$**;a;$.1;$[-1];$."),
    "vector": kind("vector", "[];[0,0];[1,2];[1,-2.5];[0.1,1e10];[1,2,3]"),
}
