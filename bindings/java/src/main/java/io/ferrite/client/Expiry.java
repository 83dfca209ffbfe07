package io.ferrite.client;

import java.time.Duration;
import java.time.Instant;

/**
 * When a transactional value expires. The library rejects a number that is zero or too large.
 *
 * @param unrounded the time that {@link #at} has rounded to seconds, or null
 */
record Expiry(Unit unit, long number, Instant unrounded) {
    static final Expiry NEVER = new Expiry(Unit.NONE, 0);
    static final Expiry KEPT = new Expiry(Unit.KEPT, 0);

    private static final Duration TTL_MAX = Duration.ofMillis(Long.MAX_VALUE);
    private static final Instant TIME_MAX = Instant.ofEpochMilli(Long.MAX_VALUE);

    /** The order gives the numbers of the encoding. */
    enum Unit {
        NONE,
        TTL_MILLISECONDS,
        UNIX_SECONDS,
        EXACT_TTL_MILLISECONDS,
        UNIX_MILLISECONDS,
        KEPT
    }

    Expiry(Unit unit, long number) {
        this(unit, number, null);
    }

    /** Rounds up to milliseconds. */
    static Expiry after(Duration ttl) {
        if (ttl.isNegative()) {
            return new Expiry(Unit.TTL_MILLISECONDS, 0);
        }
        return new Expiry(Unit.TTL_MILLISECONDS, ttl.compareTo(TTL_MAX) > 0 ? Long.MAX_VALUE : ttl.plusNanos(999_999).toMillis());
    }

    static Expiry afterMs(long ttlMs) {
        return new Expiry(Unit.EXACT_TTL_MILLISECONDS, Math.max(0, ttlMs));
    }

    static Expiry atMs(long expiresAtMs) {
        return new Expiry(Unit.UNIX_MILLISECONDS, Math.max(0, expiresAtMs));
    }

    /** Rounds up to seconds. Null means never. */
    static Expiry at(Instant time) {
        if (time == null) {
            return NEVER;
        }
        return new Expiry(Unit.UNIX_SECONDS, Math.max(0, time.getEpochSecond() + (time.getNano() > 0 ? 1 : 0)), time);
    }

    /** Rounds a point in time up to milliseconds instead of seconds. */
    Expiry exact() {
        boolean isInRange = unrounded != null && number > 0 && unrounded.isBefore(TIME_MAX);
        return isInRange ? atMs(unrounded.plusNanos(999_999).toEpochMilli()) : this;
    }
}
