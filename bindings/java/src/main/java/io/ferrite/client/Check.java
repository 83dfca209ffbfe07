package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.util.Objects;

/** A condition on one key, for {@link Database#apply}. It sees the state before the mutations. An expired key is absent. */
public final class Check {
    private static final byte[] EMPTY = {};

    /** The order gives the numbers of the encoding. */
    private enum Type {
        EXISTS,
        ABSENT,
        VALUE,
        COMMIT_TS,
        AT_LEAST,
        AT_MOST
    }

    private final Type type;
    private final byte[] key;
    private final byte[] value;
    private final long commitTs;

    private Check(Type type, byte[] key, byte[] value, long commitTs) {
        this.type = type;
        this.key = Objects.requireNonNull(key, "key");
        this.value = Objects.requireNonNull(value, "value");
        this.commitTs = commitTs;
    }

    /** The key has a value. */
    public static Check exists(byte[] key) {
        return new Check(Type.EXISTS, key, EMPTY, 0);
    }

    /** Like {@link #exists(byte[])}, with the types of {@link Database}. */
    public static Check exists(Object key) {
        return exists(Codec.key(key));
    }

    /** The key has no value. */
    public static Check absent(byte[] key) {
        return new Check(Type.ABSENT, key, EMPTY, 0);
    }

    /** Like {@link #absent(byte[])}, with the types of {@link Database}. */
    public static Check absent(Object key) {
        return absent(Codec.key(key));
    }

    /** The key has this value. */
    public static Check value(byte[] key, byte[] value) {
        return new Check(Type.VALUE, key, value, 0);
    }

    /** Like {@link #value(byte[], byte[])}, with the types of {@link Database}. */
    public static Check value(Object key, Object value) {
        return value(Codec.key(key), Codec.value(value));
    }

    /** The key exists, and has not been written since the {@link Entry} with this commit timestamp. */
    public static Check commitTs(byte[] key, long commitTs) {
        return new Check(Type.COMMIT_TS, key, EMPTY, commitTs);
    }

    /** Like {@link #commitTs(byte[], long)}, with the types of {@link Database}. */
    public static Check commitTs(Object key, long commitTs) {
        return commitTs(Codec.key(key), commitTs);
    }

    /** The key is a counter of at least {@code bound}. An absent key counts as 0. */
    public static Check atLeast(byte[] key, long bound) {
        return new Check(Type.AT_LEAST, key, Long.toString(bound).getBytes(StandardCharsets.US_ASCII), 0);
    }

    /** Like {@link #atLeast(byte[], long)}, with the types of {@link Database}. */
    public static Check atLeast(Object key, long bound) {
        return atLeast(Codec.key(key), bound);
    }

    /** The key is a counter of at most {@code bound}. An absent key counts as 0. */
    public static Check atMost(byte[] key, long bound) {
        return new Check(Type.AT_MOST, key, Long.toString(bound).getBytes(StandardCharsets.US_ASCII), 0);
    }

    /** Like {@link #atMost(byte[], long)}, with the types of {@link Database}. */
    public static Check atMost(Object key, long bound) {
        return atMost(Codec.key(key), bound);
    }

    void encode(Args args) {
        args.u8(type.ordinal()).bytes(key).bytes(value).u64(commitTs);
    }
}
