package io.ferrite.client;

import java.io.ByteArrayOutputStream;
import java.math.BigInteger;
import java.nio.BufferUnderflowException;
import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.UUID;

/**
 * Tuples as keys, in FoundationDB's encoding. Packed tuples sort by their elements, so {@code pack("user", 9)} precedes
 * {@code pack("user", 10)}.
 *
 * <p>An element is null, {@code byte[]}, String, a List as a nested tuple, an integer from Byte to BigInteger, Float, Double,
 * Boolean or UUID. Different types sort in that order. Invalid arguments throw IllegalArgumentException.
 */
public final class Tuple {
    private static final int NULL = 0x00;
    private static final int BYTES = 0x01;
    private static final int TEXT = 0x02;
    private static final int NESTED = 0x05;
    private static final int LONG_NEGATIVE = 0x0b;
    private static final int ZERO = 0x14;
    private static final int LONG_POSITIVE = 0x1d;
    private static final int FLOAT = 0x20;
    private static final int DOUBLE = 0x21;
    private static final int FALSE = 0x26;
    private static final int TRUE = 0x27;
    private static final int UUID_CODE = 0x30;
    /** Follows a zero byte that does not end its string or nested tuple. */
    private static final byte ESCAPE = (byte) 0xff;
    private static final int DEPTH_MAX = 32;

    private Tuple() {}

    /** Returns the key of a tuple. */
    public static byte[] pack(Object... elements) {
        var key = new ByteArrayOutputStream();
        for (Object element : elements) {
            encode(element, 0, key);
        }
        return key.toByteArray();
    }

    /** Returns the elements of a key, which {@link #pack} accepts again. An integer is a Long if it fits, and else a BigInteger. */
    public static Object[] unpack(byte[] key) {
        var rest = ByteBuffer.wrap(key);
        var elements = new ArrayList<Object>();
        try {
            while (rest.hasRemaining()) {
                elements.add(decode(rest, 0));
            }
        } catch (BufferUnderflowException cutOff) {
            throw invalid("an element is cut off", rest);
        } catch (CharacterCodingException malformed) {
            throw invalid("text is not UTF-8", rest);
        }
        return elements.toArray();
    }

    /** Returns the range of the longer tuples that begin with {@code prefix}. */
    public static ScanOptions range(Object... prefix) {
        byte[] key = pack(prefix);
        byte[] start = Arrays.copyOf(key, key.length + 1);
        byte[] end = start.clone();
        end[key.length] = (byte) 0xff;
        return ScanOptions.range(start, end);
    }

    private static void encode(Object element, int depth, ByteArrayOutputStream key) {
        if (element == null) {
            key.writeBytes(depth == 0 ? new byte[] {NULL} : new byte[] {NULL, ESCAPE});
        } else if (element instanceof byte[] bytes) {
            encodeString(BYTES, bytes, key);
        } else if (element instanceof String text) {
            encodeString(TEXT, Codec.utf8(text), key);
        } else if (element instanceof List<?> nested) {
            require(depth < DEPTH_MAX, "tuples are nested more than " + DEPTH_MAX + " deep");
            key.write(NESTED);
            nested.forEach(inner -> encode(inner, depth + 1, key));
            key.write(0);
        } else if (element instanceof Long || element instanceof Integer || element instanceof Short || element instanceof Byte) {
            encodeInteger(BigInteger.valueOf(((Number) element).longValue()), key);
        } else if (element instanceof BigInteger number) {
            encodeInteger(number, key);
        } else if (element instanceof Float number) {
            encodeFloat(FLOAT, ByteBuffer.allocate(4).putFloat(number).array(), key);
        } else if (element instanceof Double number) {
            encodeFloat(DOUBLE, ByteBuffer.allocate(8).putDouble(number).array(), key);
        } else if (element instanceof Boolean isTrue) {
            key.write(isTrue ? TRUE : FALSE);
        } else if (element instanceof UUID id) {
            key.write(UUID_CODE);
            var halves = ByteBuffer.allocate(16).putLong(id.getMostSignificantBits()).putLong(id.getLeastSignificantBits());
            key.writeBytes(halves.array());
        } else {
            throw new IllegalArgumentException("a tuple cannot hold " + element.getClass().getName()
                    + ": use null, byte[], String, a List, an integer, Float, Double, Boolean or UUID");
        }
    }

    private static void encodeString(int code, byte[] bytes, ByteArrayOutputStream key) {
        key.write(code);
        for (byte next : bytes) {
            key.write(next);
            if (next == 0) {
                key.write(ESCAPE);
            }
        }
        key.write(0);
    }

    private static void encodeInteger(BigInteger number, ByteArrayOutputStream key) {
        boolean isNegative = number.signum() < 0;
        int length = (number.abs().bitLength() + 7) / 8;
        require(length <= 255, "an integer in a tuple has more than 255 bytes");
        if (length <= 8) {
            key.write(isNegative ? ZERO - length : ZERO + length);
        } else {
            key.write(isNegative ? LONG_NEGATIVE : LONG_POSITIVE);
            key.write(isNegative ? ~length : length);
        }
        // The array may begin with a byte for the sign.
        byte[] magnitude = number.abs().toByteArray();
        key.write(isNegative ? invert(magnitude) : magnitude, magnitude.length - length, length);
    }

    private static void encodeFloat(int code, byte[] bits, ByteArrayOutputStream key) {
        key.write(code);
        key.writeBytes(flipFloat(bits, bits[0] < 0));
    }

    private static Object decode(ByteBuffer rest, int depth) throws CharacterCodingException {
        int code = rest.get();
        if (code >= LONG_NEGATIVE && code <= LONG_POSITIVE) {
            return decodeInteger(code, rest);
        }
        return switch (code) {
            case NULL -> null;
            case BYTES -> decodeString(rest);
            case TEXT -> StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(decodeString(rest))).toString();
            case NESTED -> decodeNested(rest, depth + 1);
            case FLOAT -> decodeFloat(rest, 4).getFloat();
            case DOUBLE -> decodeFloat(rest, 8).getDouble();
            case FALSE, TRUE -> code == TRUE;
            case UUID_CODE -> new UUID(rest.getLong(), rest.getLong());
            default -> throw invalid("unknown type code", rest);
        };
    }

    private static byte[] decodeString(ByteBuffer rest) {
        var bytes = new ByteArrayOutputStream();
        for (byte next = rest.get(); next != 0 || skipEscape(rest); next = rest.get()) {
            bytes.write(next);
        }
        return bytes.toByteArray();
    }

    private static List<Object> decodeNested(ByteBuffer rest, int depth) throws CharacterCodingException {
        if (depth > DEPTH_MAX) {
            throw invalid("tuples are nested too deeply", rest);
        }
        var elements = new ArrayList<Object>();
        for (Object next = decode(rest, depth); next != null || skipEscape(rest); next = decode(rest, depth)) {
            elements.add(next);
        }
        return elements;
    }

    private static Number decodeInteger(int code, ByteBuffer rest) {
        int length = switch (code) {
            case LONG_NEGATIVE -> ~rest.get() & 0xff;
            case LONG_POSITIVE -> rest.get() & 0xff;
            default -> Math.abs(code - ZERO);
        };
        var body = new byte[length];
        rest.get(body);
        var number = code < ZERO ? new BigInteger(-1, invert(body)) : new BigInteger(1, body);
        return number.bitLength() < Long.SIZE ? Long.valueOf(number.longValue()) : number;
    }

    private static ByteBuffer decodeFloat(ByteBuffer rest, int length) {
        var bits = new byte[length];
        rest.get(bits);
        return ByteBuffer.wrap(flipFloat(bits, bits[0] >= 0));
    }

    private static boolean skipEscape(ByteBuffer rest) {
        boolean isEscaped = rest.hasRemaining() && rest.get(rest.position()) == ESCAPE;
        if (isEscaped) {
            rest.get();
        }
        return isEscaped;
    }

    /** Converts between IEEE 754 and bytes that sort by value, in place. */
    private static byte[] flipFloat(byte[] bits, boolean isNegative) {
        if (isNegative) {
            return invert(bits);
        }
        bits[0] ^= (byte) 0x80;
        return bits;
    }

    private static byte[] invert(byte[] bytes) {
        for (int index = 0; index < bytes.length; index++) {
            bytes[index] = (byte) ~bytes[index];
        }
        return bytes;
    }

    private static void require(boolean condition, String problem) {
        if (!condition) {
            throw new IllegalArgumentException(problem);
        }
    }

    private static IllegalArgumentException invalid(String problem, ByteBuffer rest) {
        return new IllegalArgumentException("the key is not a tuple: " + problem + " at byte " + rest.position());
    }
}
