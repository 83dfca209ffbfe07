package io.ferrite.client;

import java.time.Duration;
import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/** The writes of a {@link Database} and a {@link Txn}. A value is a String, which is stored as UTF-8, or a {@code byte[]}. */
public abstract sealed class WritableView extends View permits Database, Txn {
    WritableView(Held held) {
        super(held);
    }

    /** Sets a key, and makes it permanent. */
    public void put(Object key, Object value) throws FerriteException {
        held.run(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.NEVER), Shape.NOTHING);
    }

    /** Like {@link #put(Object, Object)}, without blocking. */
    public CompletableFuture<Void> putAsync(Object key, Object value) {
        return held.start(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.NEVER), Shape.NOTHING);
    }

    /** Sets a key that expires {@code ttl} after the commit, to the millisecond. */
    public void put(Object key, Object value, Duration ttl) throws FerriteException {
        held.run(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.after(ttl)), Shape.NOTHING);
    }

    /** Like {@link #put(Object, Object, Duration)}, without blocking. */
    public CompletableFuture<Void> putAsync(Object key, Object value, Duration ttl) {
        return held.start(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.after(ttl)), Shape.NOTHING);
    }

    /** Sets a key that expires at a point in time, to the millisecond. Null means never. */
    public void putUntil(Object key, Object value, Instant expiresAt) throws FerriteException {
        held.run(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.at(expiresAt)), Shape.NOTHING);
    }

    /** Like {@link #putUntil(Object, Object, Instant)}, without blocking. */
    public CompletableFuture<Void> putUntilAsync(Object key, Object value, Instant expiresAt) {
        return held.start(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.at(expiresAt)), Shape.NOTHING);
    }

    /** Sets a key, and keeps its expiry. An absent key becomes permanent. */
    public void putKeepingTtl(Object key, Object value) throws FerriteException {
        held.run(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.KEPT), Shape.NOTHING);
    }

    /** Like {@link #putKeepingTtl(Object, Object)}, without blocking. */
    public CompletableFuture<Void> putKeepingTtlAsync(Object key, Object value) {
        return held.start(Op.PUT_EXPIRING, putArgs(key, value, () -> Expiry.KEPT), Shape.NOTHING);
    }

    /** Deletes a key if it exists. */
    public void delete(Object key) throws FerriteException {
        held.run(Op.DELETE, writeArgs(() -> args(key)), Shape.NOTHING);
    }

    /** Like {@link #delete(Object)}, without blocking. */
    public CompletableFuture<Void> deleteAsync(Object key) {
        return held.start(Op.DELETE, writeArgs(() -> args(key)), Shape.NOTHING);
    }

    /** Encodes the arguments of a write. */
    <T> T writeArgs(Supplier<T> encode) {
        return encode.get();
    }

    private Args putArgs(Object key, Object value, Supplier<Expiry> expiry) {
        return writeArgs(() -> args(key).bytes(Codec.value(value)).expiry(expiry.get()));
    }
}
