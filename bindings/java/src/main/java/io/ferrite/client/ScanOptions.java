package io.ferrite.client;

import java.util.Arrays;

/**
 * The range and options of a scan: from {@code start} inclusive to {@code end} exclusive (null: no bound), at most {@code limit}
 * pairs (0: all).
 */
public record ScanOptions(byte[] start, byte[] end, long limit, boolean reverse, boolean keysOnly) {
    /** All pairs from {@code start} inclusive to {@code end} exclusive, in ascending order. */
    public static ScanOptions range(byte[] start, byte[] end) {
        return new ScanOptions(start, end, 0, false, false);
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
        return Args.begin().range(start, end).u64(limit).flag(reverse).flag(keysOnly);
    }
}
