package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.util.Objects;

/** A condition on one key, for {@link TxnClient#apply}. It sees the state before the mutations. An expired key is absent. */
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

    /** The key has no value. */
    public static Check absent(byte[] key) {
        return new Check(Type.ABSENT, key, EMPTY, 0);
    }

    /** The key has this value. */
    public static Check value(byte[] key, byte[] value) {
        return new Check(Type.VALUE, key, value, 0);
    }

    /** The key exists, and has not been written since the {@link Entry} with this commit timestamp. */
    public static Check commitTs(byte[] key, long commitTs) {
        return new Check(Type.COMMIT_TS, key, EMPTY, commitTs);
    }

    /** The key is a counter of at least {@code bound}. An absent key counts as 0. */
    public static Check atLeast(byte[] key, long bound) {
        return new Check(Type.AT_LEAST, key, Long.toString(bound).getBytes(StandardCharsets.US_ASCII), 0);
    }

    /** The key is a counter of at most {@code bound}. An absent key counts as 0. */
    public static Check atMost(byte[] key, long bound) {
        return new Check(Type.AT_MOST, key, Long.toString(bound).getBytes(StandardCharsets.US_ASCII), 0);
    }

    void encode(Args args) {
        args.u8(type.ordinal()).bytes(key).bytes(value).u64(commitTs);
    }
}
