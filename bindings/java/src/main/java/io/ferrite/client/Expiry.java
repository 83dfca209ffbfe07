package io.ferrite.client;

import java.time.Duration;
import java.time.Instant;

/** When a transactional value expires, rounded up to milliseconds. The library rejects a time that is zero or too large. */
record Expiry(Type type, long millis) {
    static final Expiry NEVER = new Expiry(Type.NEVER, 0);
    static final Expiry KEPT = new Expiry(Type.KEPT, 0);

    private static final Duration MAX = Duration.ofMillis(Long.MAX_VALUE);

    /** The order gives the numbers of the encoding. */
    enum Type {
        NEVER,
        AFTER,
        AT,
        KEPT
    }

    static Expiry after(Duration ttl) {
        return new Expiry(Type.AFTER, toMillis(ttl));
    }

    /** Null means never. */
    static Expiry at(Instant time) {
        return time == null ? NEVER : new Expiry(Type.AT, toMillis(Duration.between(Instant.EPOCH, time)));
    }

    private static long toMillis(Duration time) {
        if (time.isNegative()) {
            return 0;
        }
        return time.compareTo(MAX) > 0 ? Long.MAX_VALUE : time.plusNanos(999_999).toMillis();
    }
}
