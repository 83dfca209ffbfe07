package io.ferrite.client;

import java.time.Instant;

/**
 * One change of a watched key or range.
 *
 * @param key the key, or the start of the range
 * @param endKey the first key after the range; empty for no bound, and for a single key
 * @param value the new value of a put
 * @param oldValue the previous value if the watch requested it and the key existed, or else null
 * @param commitTs when the change was committed; in a snapshot, when the value was
 * @param startTs identifies the transaction
 * @param expiresAt when the value expires, or null
 * @param isExpiry whether this is the delete of a key that had expired
 */
public record Change(
        Kind kind, byte[] key, byte[] endKey, byte[] value, byte[] oldValue, long commitTs, long startTs, Instant expiresAt,
        boolean isExpiry) implements KeyValue {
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
