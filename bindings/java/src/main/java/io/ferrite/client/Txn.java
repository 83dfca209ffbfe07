package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.OptionalLong;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Future;
import java.util.function.Supplier;

/**
 * A transaction of a {@link Database}, whose reads see its own writes.
 *
 * <p>Its commit fails if a call is still in flight, or if a write has failed and no savepoint has undone it. Catching the write's
 * exception does not change that.
 */
public final class Txn extends WritableView {
    Txn(Frame.Opened opened) {
        super(new Handle(opened.handle()));
    }

    private static final class Handle extends Held {
        private final Set<Future<?>> pending = ConcurrentHashMap.newKeySet();

        Handle(long handle) {
            super(handle);
        }

        @Override
        Set<Future<?>> pending() {
            return pending;
        }

        @Override
        boolean isQuick(int operation) {
            return switch (operation) {
                case Op.PUT_EXPIRING, Op.DELETE, Op.BATCH_PUT, Op.INSERT, Op.LOCK_KEYS, Op.SAVEPOINT, Op.ROLLBACK_TO -> true;
                default -> false;
            };
        }

        @Override
        boolean isWrite(int operation) {
            return switch (operation) {
                case Op.PUT_EXPIRING, Op.DELETE, Op.DELETE_RANGE, Op.BATCH_PUT, Op.INSERT -> true;
                case Op.LOCK_KEYS, Op.GET_FOR_UPDATE, Op.BATCH_GET_FOR_UPDATE -> true;
                default -> false;
            };
        }
    }

    /** Returns the timestamp at which the transaction reads. Gets it now if nothing was read or locked yet. */
    public long startTs() throws FerriteException {
        return held.run(Op.START_TS, Args.begin(), Shape.NUMBER);
    }

    /** Like {@link #startTs}, without blocking. */
    public CompletableFuture<Long> startTsAsync() {
        return held.start(Op.START_TS, Args.begin(), Shape.NUMBER);
    }

    /** Locks a key and reads it. A pessimistic transaction reads the latest value. */
    public byte[] getForUpdate(Object key) throws FerriteException {
        return held.run(Op.GET_FOR_UPDATE, writeArgs(() -> args(key)), Shape.VALUE);
    }

    /** Like {@link #getForUpdate(Object)}, without blocking. */
    public CompletableFuture<byte[]> getForUpdateAsync(Object key) {
        return held.start(Op.GET_FOR_UPDATE, writeArgs(() -> args(key)), Shape.VALUE);
    }

    /** Like {@link #getForUpdate}, for several keys. The values are in the same order. */
    public List<byte[]> getManyForUpdate(Collection<?> keys) throws FerriteException {
        List<byte[]> encoded = writeArgs(() -> Codec.keys(keys));
        return held.run(Op.BATCH_GET_FOR_UPDATE, Args.begin().keys(encoded), valuesOf(encoded));
    }

    /** Like {@link #getManyForUpdate}, without blocking. */
    public CompletableFuture<List<byte[]>> getManyForUpdateAsync(Collection<?> keys) {
        List<byte[]> encoded = writeArgs(() -> Codec.keys(keys));
        return held.start(Op.BATCH_GET_FOR_UPDATE, Args.begin().keys(encoded), valuesOf(encoded));
    }

    /** Locks keys against writes by other transactions, without changing them. */
    public void lockKeys(Collection<?> keys) throws FerriteException {
        held.run(Op.LOCK_KEYS, writeArgs(() -> keysArgs(keys)), Shape.NOTHING);
    }

    /** Like {@link #lockKeys}, without blocking. */
    public CompletableFuture<Void> lockKeysAsync(Collection<?> keys) {
        return held.start(Op.LOCK_KEYS, writeArgs(() -> keysArgs(keys)), Shape.NOTHING);
    }

    /** Sets a key that must not exist. Otherwise this call or the commit fails with {@link Kind#EXISTS}. */
    public void insert(Object key, Object value) throws FerriteException {
        held.run(Op.INSERT, writeArgs(() -> args(key).bytes(Codec.value(value))), Shape.NOTHING);
    }

    /** Like {@link #insert}, without blocking. */
    public CompletableFuture<Void> insertAsync(Object key, Object value) {
        return held.start(Op.INSERT, writeArgs(() -> args(key).bytes(Codec.value(value))), Shape.NOTHING);
    }

    /** Sets all keys, and makes them permanent. */
    public void putMany(Map<?, ?> pairs) throws FerriteException {
        held.run(Op.BATCH_PUT, writeArgs(() -> pairsArgs(pairs)), Shape.NOTHING);
    }

    /** Like {@link #putMany}, without blocking. */
    public CompletableFuture<Void> putManyAsync(Map<?, ?> pairs) {
        return held.start(Op.BATCH_PUT, writeArgs(() -> pairsArgs(pairs)), Shape.NOTHING);
    }

    /** Deletes the keys that {@link #scan(Object)} would return, and returns their number. */
    public long deleteRange(Object prefix) throws FerriteException {
        return held.run(Op.DELETE_RANGE, writeArgs(() -> prefixArgs(prefix)), Shape.NUMBER);
    }

    /** Like {@link #deleteRange(Object)}, without blocking. */
    public CompletableFuture<Long> deleteRangeAsync(Object prefix) {
        return held.start(Op.DELETE_RANGE, writeArgs(() -> prefixArgs(prefix)), Shape.NUMBER);
    }

    /** Deletes the keys from {@code start} inclusive to {@code end} exclusive (empty: no bound), and returns their number. */
    public long deleteRange(Object start, Object end) throws FerriteException {
        return held.run(Op.DELETE_RANGE, writeArgs(() -> args(start).bytes(Codec.key(end))), Shape.NUMBER);
    }

    /** Like {@link #deleteRange(Object, Object)}, without blocking. */
    public CompletableFuture<Long> deleteRangeAsync(Object start, Object end) {
        return held.start(Op.DELETE_RANGE, writeArgs(() -> args(start).bytes(Codec.key(end))), Shape.NUMBER);
    }

    /** Lets the transaction commit only while the lock is held. Otherwise the commit fails with {@link Kind#LEASE_LOST}. */
    public void guard(Lease lock) throws FerriteException {
        held.run(Op.GUARD, writeArgs(() -> lock.args()), Shape.NOTHING);
    }

    /** Like {@link #guard(Lease)}, without blocking. */
    public CompletableFuture<Void> guardAsync(Lease lock) {
        return held.start(Op.GUARD, writeArgs(() -> lock.args()), Shape.NOTHING);
    }

    /** Creates a savepoint. */
    public long savepoint() throws FerriteException {
        return held.run(Op.SAVEPOINT, Args.begin(), Shape.NUMBER);
    }

    /** Like {@link #savepoint()}, without blocking. */
    public CompletableFuture<Long> savepointAsync() {
        return held.start(Op.SAVEPOINT, Args.begin(), Shape.NUMBER);
    }

    /** Undoes the writes since a savepoint, including those that failed. Locks are kept. */
    public void rollbackTo(long savepoint) throws FerriteException {
        held.run(Op.ROLLBACK_TO, Args.begin().u64(savepoint), Shape.NOTHING);
    }

    /** Like {@link #rollbackTo(long)}, without blocking. */
    public CompletableFuture<Void> rollbackToAsync(long savepoint) {
        return held.start(Op.ROLLBACK_TO, Args.begin().u64(savepoint), Shape.NOTHING);
    }

    /**
     * Commits a transaction of {@link Database#begin}, and returns the commit timestamp unless there were no writes. A started
     * commit continues if the call is cancelled.
     */
    public OptionalLong commit() throws FerriteException {
        return held.run(Op.COMMIT, commitArgs(), Shape.OPTIONAL);
    }

    /** Like {@link #commit()}, without blocking. */
    public CompletableFuture<OptionalLong> commitAsync() {
        return held.start(Op.COMMIT, commitArgs(), Shape.OPTIONAL);
    }

    /** Rolls back a transaction of {@link Database#begin}. The function of {@link Database#run} throws instead. */
    public void rollback() throws FerriteException {
        held.run(Op.ROLLBACK, Args.begin(), Shape.NOTHING);
    }

    /** Like {@link #rollback()}, without blocking. */
    public CompletableFuture<Void> rollbackAsync() {
        return held.start(Op.ROLLBACK, Args.begin(), Shape.NOTHING);
    }

    /** Prepares a commit. A call that has ended in the library is in flight until its future completes. */
    Args commitArgs() {
        if (!held.pending().stream().allMatch(Future::isDone)) {
            Calls.now(held.handle, Op.FAIL_IN_FLIGHT, Args.begin());
        }
        return Args.begin();
    }

    /** The library enforces the commit rule, so it must learn of a write that fails before it is submitted. */
    @Override
    <T> T writeArgs(Supplier<T> encode) {
        try {
            return encode.get();
        } catch (RuntimeException | OutOfMemoryError error) {
            Calls.now(held.handle, Op.FAIL_WRITE, Args.begin().bytes(error.toString().getBytes(StandardCharsets.UTF_8)));
            throw error;
        }
    }

    private static Args keysArgs(Collection<?> keys) {
        return Args.begin().keys(Codec.keys(keys));
    }

    private static Args pairsArgs(Map<?, ?> pairs) {
        List<Pair> all = pairs.entrySet().stream().map(pair -> new Pair(Codec.key(pair.getKey()), Codec.value(pair.getValue()))).toList();
        return Args.begin().pairs(all);
    }

    private static Args prefixArgs(Object prefix) {
        ScanOptions range = ScanOptions.prefix(prefix);
        return Args.begin().range(range.start(), range.end());
    }
}
