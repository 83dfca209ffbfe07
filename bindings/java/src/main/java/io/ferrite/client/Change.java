package io.ferrite.client;

import java.time.Instant;

/**
 * One change of a watched key or range.
 *
 * @param key the key, or the start of the range
 * @param endKey the first key after the range; empty for no bound, and for a single key
 * @param value the new value of a put
 * @param oldValue the previous value if the watch requested it and the key existed, or else null
 * @param startTs identifies the transaction
 * @param expiresAt when the value expires, or null
 */
public record Change(Kind kind, byte[] key, byte[] endKey, byte[] value, byte[] oldValue, long commitTs, long startTs, Instant expiresAt)
        implements KeyValue {
    /** The empty value of an expiry. Another component would break the programs that construct or match this record. */
    static final byte[] EXPIRED = {};

    /** Returns whether this is the delete of a key that had expired. */
    public boolean isExpiry() {
        return value == EXPIRED;
    }

    /** The kind of a change. */
    public enum Kind {
        PUT,
        DELETE,
        /** All keys from {@code key} up to {@code endKey} were deleted. */
        DELETE_RANGE,
        /** An import or a restore wrote keys from {@code key} up to {@code endKey} in bulk. Read that range again. */
        INGEST
    }
}
