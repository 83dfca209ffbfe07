package io.ferrite.client;

import java.util.List;

/** A key and a value that were read. Each conversion throws IllegalArgumentException if the bytes do not have that form. */
public interface KeyValue {
    byte[] key();

    byte[] value();

    /** Returns the key as text. */
    default String keyText() {
        return Codec.text(key());
    }

    /** Returns the key as a {@link Tuple}, whose integers are Longs. */
    default List<Object> keyTuple() {
        return Codec.tuple(key());
    }

    /** Returns the value as text. */
    default String text() {
        return Codec.text(value());
    }
}
