package io.ferrite.client;

import java.nio.ByteBuffer;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;

/** Converts a program's keys and values to the bytes that the cluster stores, and back. */
final class Codec {
    private Codec() {}

    static byte[] key(Object key) {
        return key instanceof List<?> tuple ? Tuple.pack(tuple.toArray()) : bytes(key, "a key must be a String, a byte[] or a List");
    }

    static List<byte[]> keys(Collection<?> keys) {
        return keys.stream().map(Codec::key).toList();
    }

    /** Like {@link #key}, but null stays null. */
    static byte[] bound(Object key) {
        return key == null ? null : key(key);
    }

    static byte[] value(Object value) {
        return bytes(value, "a value must be a String or a byte[]");
    }

    /** Null stays null. Invalid UTF-8 is an error, because a program that wrote the text back would change the value. */
    static String text(byte[] bytes) {
        try {
            return bytes == null ? null : StandardCharsets.UTF_8.newDecoder().decode(ByteBuffer.wrap(bytes)).toString();
        } catch (CharacterCodingException error) {
            throw new IllegalArgumentException("the stored bytes are not UTF-8: read them as a byte[]", error);
        }
    }

    /** {@link String#getBytes} would replace an unpaired surrogate, and so give different strings the same key. */
    static byte[] utf8(String text) {
        for (int at = 0; at < text.length(); at++) {
            if (Character.isSurrogate(text.charAt(at)) && Character.isBmpCodePoint(text.codePointAt(at++))) {
                throw new IllegalArgumentException("a string has an unpaired surrogate");
            }
        }
        return text.getBytes(StandardCharsets.UTF_8);
    }

    static List<Object> tuple(byte[] key) {
        return Arrays.asList(Tuple.unpack(key));
    }

    private static byte[] bytes(Object given, String expected) {
        if (given instanceof byte[] bytes) {
            return bytes;
        }
        if (given instanceof String text) {
            return utf8(text);
        }
        throw new IllegalArgumentException(expected + ", not " + (given == null ? "null" : given.getClass().getTypeName()));
    }
}
