package io.ferrite.client;

import java.time.Duration;
import java.time.Instant;
import java.util.Objects;

/**
 * A change of one key, for {@link Database#apply}.
 *
 * <p>A counter is a {@code long} in decimal digits, such as {@code -12}. Any read or write can use it. If its key is absent,
 * {@link #add}, {@link #min} and {@link #max} store their operand.
 */
public final class Mutation {
    private static final byte[] EMPTY = {};

    /** The order gives the numbers of the encoding. */
    private enum Type {
        PUT,
        DELETE,
        ADD,
        MIN,
        MAX,
        PUT_KEEPING_TTL
    }

    private final Type type;
    private final byte[] key;
    private final byte[] value;
    private final long operand;
    private final Expiry expiry;

    private Mutation(Type type, byte[] key, byte[] value, long operand, Expiry expiry) {
        this.type = type;
        this.key = Objects.requireNonNull(key, "key");
        this.value = Objects.requireNonNull(value, "value");
        this.operand = operand;
        this.expiry = expiry;
    }

    /** Sets the key. Without a TTL, that makes it permanent. */
    public static Mutation put(byte[] key, byte[] value) {
        return new Mutation(Type.PUT, key, value, 0, Expiry.NEVER);
    }

    /** Like {@link #put(byte[], byte[])}, with the types of {@link Database}. */
    public static Mutation put(Object key, Object value) {
        return put(Codec.key(key), Codec.value(value));
    }

    /** A put that keeps the expiry of an existing key. Like a counter, it takes a TTL only if the key is absent. */
    public static Mutation putKeepingTtl(byte[] key, byte[] value) {
        return new Mutation(Type.PUT_KEEPING_TTL, key, value, 0, Expiry.NEVER);
    }

    /** Like {@link #putKeepingTtl(byte[], byte[])}, with the types of {@link Database}. */
    public static Mutation putKeepingTtl(Object key, Object value) {
        return putKeepingTtl(Codec.key(key), Codec.value(value));
    }

    /** Deletes the key if it exists. */
    public static Mutation delete(byte[] key) {
        return new Mutation(Type.DELETE, key, EMPTY, 0, Expiry.NEVER);
    }

    /** Like {@link #delete(byte[])}, with the types of {@link Database}. */
    public static Mutation delete(Object key) {
        return delete(Codec.key(key));
    }

    /** Adds {@code amount}, which may be negative, to a counter. */
    public static Mutation add(byte[] key, long amount) {
        return new Mutation(Type.ADD, key, EMPTY, amount, Expiry.NEVER);
    }

    /** Like {@link #add(byte[], long)}, with the types of {@link Database}. */
    public static Mutation add(Object key, long amount) {
        return add(Codec.key(key), amount);
    }

    /** Lowers a counter to {@code limit} if it is greater. */
    public static Mutation min(byte[] key, long limit) {
        return new Mutation(Type.MIN, key, EMPTY, limit, Expiry.NEVER);
    }

    /** Like {@link #min(byte[], long)}, with the types of {@link Database}. */
    public static Mutation min(Object key, long limit) {
        return min(Codec.key(key), limit);
    }

    /** Raises a counter to {@code limit} if it is less. */
    public static Mutation max(byte[] key, long limit) {
        return new Mutation(Type.MAX, key, EMPTY, limit, Expiry.NEVER);
    }

    /** Like {@link #max(byte[], long)}, with the types of {@link Database}. */
    public static Mutation max(Object key, long limit) {
        return max(Codec.key(key), limit);
    }

    /** Returns this mutation with a TTL. A counter takes it only when it is created, and a delete cannot have one. */
    public Mutation withTtl(Duration ttl) {
        return new Mutation(type, key, value, operand, Expiry.after(ttl));
    }

    /** Like {@link #withTtl}, with a point in time. Null means never. */
    public Mutation until(Instant expiresAt) {
        return new Mutation(type, key, value, operand, Expiry.at(expiresAt));
    }

    void encode(Args args) {
        args.u8(type.ordinal()).bytes(key).bytes(value).u64(operand).expiry(expiry);
    }
}
