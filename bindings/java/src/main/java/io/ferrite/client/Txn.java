package io.ferrite.client;

import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * A transaction of a {@link Database}, whose reads see its own writes.
 *
 * <p>Its commit fails if a call is still in flight, or if a write has failed and no savepoint has undone it. Catching the write's
 * exception does not change that.
 */
public final class Txn extends WritableView {
    private final Transaction inner;

    Txn(Transaction inner) {
        super(inner);
        this.inner = inner;
        inner.pending().forbidAtCommit();
    }

    /** Locks a key and reads it. A pessimistic transaction reads the latest value. */
    public byte[] getForUpdate(Object key) throws FerriteException {
        return held.run(Op.GET_FOR_UPDATE, writeArgs(() -> args(key)), Shape.VALUE);
    }

    /** Like {@link #getForUpdate(Object)}, without blocking. */
    public CompletableFuture<byte[]> getForUpdateAsync(Object key) {
        return held.start(Op.GET_FOR_UPDATE, writeArgs(() -> args(key)), Shape.VALUE);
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
        return inner.savepoint();
    }

    /** Like {@link #savepoint()}, without blocking. */
    public CompletableFuture<Long> savepointAsync() {
        return inner.savepointAsync();
    }

    /** Undoes the writes since a savepoint, including those that failed. Locks are kept. */
    public void rollbackTo(long savepoint) throws FerriteException {
        inner.rollbackTo(savepoint);
    }

    /** Like {@link #rollbackTo(long)}, without blocking. */
    public CompletableFuture<Void> rollbackToAsync(long savepoint) {
        return inner.rollbackToAsync(savepoint);
    }

    /**
     * Commits a transaction of {@link Database#begin}, and returns the commit timestamp unless there were no writes. A started
     * commit continues if the call is cancelled.
     */
    public OptionalLong commit() throws FerriteException {
        return inner.commit();
    }

    /** Like {@link #commit()}, without blocking. */
    public CompletableFuture<OptionalLong> commitAsync() {
        return inner.commitAsync();
    }

    /** Rolls back a transaction of {@link Database#begin}. The function of {@link Database#run} throws instead. */
    public void rollback() throws FerriteException {
        inner.rollback();
    }

    /** Like {@link #rollback()}, without blocking. */
    public CompletableFuture<Void> rollbackAsync() {
        return inner.rollbackAsync();
    }

    /** The library enforces the commit rule, so it must learn of a write that fails before it is submitted. */
    @Override
    Args writeArgs(Supplier<Args> encode) {
        try {
            return encode.get();
        } catch (RuntimeException | OutOfMemoryError error) {
            Calls.now(held.handle, Op.FAIL_WRITE, Args.begin().text(error.toString()));
            throw error;
        }
    }

    private static Args prefixArgs(Object prefix) {
        ScanOptions range = ScanOptions.prefix(prefix);
        return Args.begin().range(range.start(), range.end());
    }
}
