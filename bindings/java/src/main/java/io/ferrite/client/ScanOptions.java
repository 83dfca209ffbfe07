package io.ferrite.client;

import java.util.Arrays;
import java.util.List;

/**
 * The range and options of a scan: from {@code start} inclusive to {@code end} exclusive (null: no bound), at most {@code limit}
 * pairs.
 */
public record ScanOptions(byte[] start, byte[] end, long limit, boolean reverse, boolean keysOnly) {
    public ScanOptions {
        if (limit < 0) {
            throw new IllegalArgumentException("the limit of a scan is negative");
        }
    }

    /** All pairs from {@code start} inclusive to {@code end} exclusive, in ascending order. */
    public static ScanOptions range(byte[] start, byte[] end) {
        return new ScanOptions(start, end, Long.MAX_VALUE, false, false);
    }

    /** All pairs whose keys start with {@code prefix}, in ascending order. */
    public static ScanOptions prefix(byte[] prefix) {
        int length = prefix.length;
        while (length > 0 && prefix[length - 1] == (byte) 0xff) {
            length--;
        }
        byte[] end = Arrays.copyOf(prefix, length);
        if (length > 0) {
            end[length - 1]++;
        }
        return range(prefix, end);
    }

    /** Like {@link #range(byte[], byte[])}, with the keys of a {@link View}. */
    public static ScanOptions range(Object start, Object end) {
        return range(Codec.bound(start), Codec.bound(end));
    }

    /** Like {@link #prefix(byte[])}, with a key of a {@link View}. A tuple selects the longer tuples that begin with it. */
    public static ScanOptions prefix(Object prefix) {
        return prefix instanceof List<?> tuple ? Tuple.range(tuple.toArray()) : prefix(Codec.key(prefix));
    }

    /** Leaves out the keys before {@code key}, for example to read the next page of a prefix. */
    public ScanOptions from(Object key) {
        return new ScanOptions(clamp(Codec.key(key)), end, limit, reverse, keysOnly);
    }

    /** Leaves out {@code key} and the keys after it. An empty key is no bound. */
    public ScanOptions before(Object key) {
        byte[] bound = Codec.key(key);
        return bound.length == 0 ? this : new ScanOptions(start, clamp(bound), limit, reverse, keysOnly);
    }

    public ScanOptions withLimit(long limit) {
        return new ScanOptions(start, end, limit, reverse, keysOnly);
    }

    public ScanOptions reversed() {
        return new ScanOptions(start, end, limit, !reverse, keysOnly);
    }

    /** Returns keys with empty values. */
    public ScanOptions withKeysOnly() {
        return new ScanOptions(start, end, limit, reverse, true);
    }

    Args args() {
        return Args.begin().range(start, end).u64(limit == Long.MAX_VALUE ? -1 : limit).flag(reverse).flag(keysOnly);
    }

    private byte[] clamp(byte[] key) {
        if (start != null && Arrays.compareUnsigned(key, start) < 0) {
            return start;
        }
        return end != null && end.length > 0 && Arrays.compareUnsigned(key, end) > 0 ? end : key;
    }
}
