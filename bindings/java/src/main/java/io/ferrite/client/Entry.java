package io.ferrite.client;

import java.time.Instant;

/**
 * A transactional key with its value, commit timestamp and expiry.
 *
 * @param commitTs when the value was committed, or 0 for a transaction's own write
 * @param expiresAt when the value expires, or null
 */
public record Entry(byte[] key, byte[] value, long commitTs, Instant expiresAt) implements KeyValue {}
