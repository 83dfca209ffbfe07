package io.ferrite.client;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.math.BigInteger;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HexFormat;
import java.util.List;
import java.util.UUID;
import java.util.stream.Collectors;

/** The Java program of tests/tuples/compare.py, which describes its input and output. */
public final class Tuples {
    private static final HexFormat HEX = HexFormat.of();

    private Tuples() {}

    public static void main(String[] arguments) {
        checkArguments();
        new BufferedReader(new InputStreamReader(System.in)).lines().map(Tuples::answer).forEach(System.out::println);
    }

    private static void checkArguments() {
        Object[] integers = Tuple.unpack(Tuple.pack((byte) -1, (short) 2, 3, BigInteger.valueOf(Long.MIN_VALUE)));
        if (!List.of(integers).equals(List.of(-1L, 2L, 3L, Long.MIN_VALUE))) {
            throw new AssertionError("expected four Longs: " + Arrays.toString(integers));
        }
        var cycle = new ArrayList<Object>();
        cycle.add(cycle);
        for (Object wrong : List.of('c', "\ud800", BigInteger.TWO.pow(2040), cycle)) {
            try {
                Tuple.pack(wrong);
            } catch (IllegalArgumentException expected) {
                continue;
            }
            throw new AssertionError("packed " + wrong);
        }
    }

    private static String answer(String line) {
        Object[] unpacked;
        try {
            unpacked = Tuple.unpack(HEX.parseHex(line));
        } catch (IllegalArgumentException invalid) {
            return "invalid";
        }
        ScanOptions range = Tuple.range(unpacked);
        String key = HEX.formatHex(Tuple.pack(unpacked));
        return String.join(" ", describe(Arrays.asList(unpacked)), key, HEX.formatHex(range.start()), HEX.formatHex(range.end()));
    }

    private static String describe(Object element) {
        if (element instanceof byte[] bytes) {
            return "b" + HEX.formatHex(bytes);
        } else if (element instanceof String text) {
            return "s" + HEX.formatHex(text.getBytes(StandardCharsets.UTF_8));
        } else if (element instanceof List<?> nested) {
            return nested.stream().map(Tuples::describe).collect(Collectors.joining(",", "(", ")"));
        } else if (element instanceof Long || element instanceof BigInteger) {
            return "i" + new BigInteger(element.toString()).toString(16);
        } else if (element instanceof Float number) {
            return "f" + HEX.toHexDigits(Float.floatToRawIntBits(number));
        } else if (element instanceof Double number) {
            return "d" + HEX.toHexDigits(Double.doubleToRawLongBits(number));
        } else if (element instanceof UUID id) {
            return "u" + id.toString().replace("-", "");
        }
        return String.valueOf(element);
    }
}
