package io.ferrite.client;

import java.time.Duration;

/** The options of {@link Database#lock}. */
public final class LeaseOptions {
    private final Options options;
    private byte[] value = {};

    private LeaseOptions(Options options) {
        this.options = options;
    }

    /** The time by which the lock outlives a dead holder, from 100 ms to a day. */
    public static LeaseOptions ttl(Duration ttl) {
        return new LeaseOptions(Options.none().with("ttl", ttl));
    }

    /** If the lock is still taken after this time, the call fails with {@link Kind#LOCKED}. There is no limit by default. */
    public LeaseOptions waitAtMost(Duration wait) {
        options.with("wait", wait);
        return this;
    }

    /** What {@link Database#holder} returns, such as the address of a leader. */
    public LeaseOptions value(byte[] value) {
        this.value = value.clone();
        return this;
    }

    /** Like {@link #value(byte[])}, also for a String. */
    public LeaseOptions value(Object value) {
        return value(Codec.value(value));
    }

    Args args(byte[] key) {
        return Args.begin().bytes(key).bytes(value).text(options.text());
    }
}
