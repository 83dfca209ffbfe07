package io.ferrite.client;

import java.time.Duration;
import java.time.Instant;
import java.util.Collection;
import java.util.List;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;

/**
 * A transaction; may be used from any thread. Closing an unfinished transaction rolls it back.
 *
 * <p>Its calls take effect in the order in which they were started, and the commit waits for them. The commit fails if a write or
 * a lock was cancelled, interrupted or timed out, or if it was rejected and the program has not seen that exception. It also
 * fails if a stage that the program has not waited for still uses the transaction.
 *
 * <p>In a pessimistic transaction, use {@link #getForUpdate} to read keys that you will write. Until the key is locked,
 * {@link #get} returns its value at the start timestamp, and a newer value causes no conflict.
 */
public final class Transaction extends Reader {
    private final Pending pending = new Pending(handle);
    private volatile boolean isEnded;

    Transaction(Frame.Opened opened) {
        super(opened.handle());
    }

    @Override
    Pending pending() {
        return pending;
    }

    @Override
    boolean isQuick(int operation) {
        return switch (operation) {
            case Op.PUT, Op.PUT_EXPIRING, Op.DELETE, Op.BATCH_PUT, Op.INSERT, Op.LOCK_KEYS, Op.SAVEPOINT, Op.ROLLBACK_TO -> true;
            default -> false;
        };
    }

    @Override
    boolean isWrite(int operation) {
        return switch (operation) {
            case Op.PUT, Op.PUT_EXPIRING, Op.DELETE, Op.DELETE_RANGE, Op.BATCH_PUT, Op.INSERT -> true;
            case Op.LOCK_KEYS, Op.GET_FOR_UPDATE, Op.BATCH_GET_FOR_UPDATE -> true;
            default -> false;
        };
    }

    /** Returns the start timestamp. Gets it from PD if nothing was read or locked yet. */
    public long startTs() throws FerriteException {
        return run(Op.START_TS, Args.begin(), Shape.NUMBER);
    }

    /** Returns the start timestamp. Gets it from PD if nothing was read or locked yet. */
    public CompletableFuture<Long> startTsAsync() {
        return start(Op.START_TS, Args.begin(), Shape.NUMBER);
    }

    /** Like {@link #get}, with the commit timestamp and the expiry. An own write has an expiry only after {@link #putUntil}. */
    public Entry getEntry(byte[] key) throws FerriteException {
        return run(Op.GET_ENTRY, Args.begin().bytes(key), Shape.ENTRY);
    }

    /** Like {@link #get}, with the commit timestamp and the expiry. An own write has an expiry only after {@link #putUntil}. */
    public CompletableFuture<Entry> getEntryAsync(byte[] key) {
        return start(Op.GET_ENTRY, Args.begin().bytes(key), Shape.ENTRY);
    }

    /** Locks a key and reads it. A pessimistic transaction reads the latest value. */
    public byte[] getForUpdate(byte[] key) throws FerriteException {
        return run(Op.GET_FOR_UPDATE, Args.begin().bytes(key), Shape.VALUE);
    }

    /** Locks a key and reads it. A pessimistic transaction reads the latest value. */
    public CompletableFuture<byte[]> getForUpdateAsync(byte[] key) {
        return start(Op.GET_FOR_UPDATE, Args.begin().bytes(key), Shape.VALUE);
    }

    /** Locks keys and returns the pairs that exist. */
    public List<Pair> batchGetForUpdate(Collection<byte[]> keys) throws FerriteException {
        return run(Op.BATCH_GET_FOR_UPDATE, Args.begin().keys(keys), Shape.PAIRS);
    }

    /** Locks keys and returns the pairs that exist. */
    public CompletableFuture<List<Pair>> batchGetForUpdateAsync(Collection<byte[]> keys) {
        return start(Op.BATCH_GET_FOR_UPDATE, Args.begin().keys(keys), Shape.PAIRS);
    }

    /** Sets a key. A pessimistic transaction locks it now, as with all writes. */
    public void put(byte[] key, byte[] value) throws FerriteException {
        run(Op.PUT, Args.begin().bytes(key).bytes(value), Shape.NOTHING);
    }

    /** Sets a key. A pessimistic transaction locks it now, as with all writes. */
    public CompletableFuture<Void> putAsync(byte[] key, byte[] value) {
        return start(Op.PUT, Args.begin().bytes(key).bytes(value), Shape.NOTHING);
    }

    /** Sets a key with a TTL, which counts from the commit. The expiry is rounded up to a whole second. */
    public void put(byte[] key, byte[] value, Duration ttl) throws FerriteException {
        run(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.after(ttl)), Shape.NOTHING);
    }

    /** Sets a key with a TTL, which counts from the commit. The expiry is rounded up to a whole second. */
    public CompletableFuture<Void> putAsync(byte[] key, byte[] value, Duration ttl) {
        return start(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.after(ttl)), Shape.NOTHING);
    }

    /** Sets a key with an expiry (null: never), which is rounded up to a whole second. */
    public void putUntil(byte[] key, byte[] value, Instant expiresAt) throws FerriteException {
        run(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.at(expiresAt)), Shape.NOTHING);
    }

    /** Sets a key with an expiry (null: never), which is rounded up to a whole second. */
    public CompletableFuture<Void> putUntilAsync(byte[] key, byte[] value, Instant expiresAt) {
        return start(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.at(expiresAt)), Shape.NOTHING);
    }

    /** Sets a key with an exact TTL, which counts from the commit. */
    public void putWithTtlMs(byte[] key, byte[] value, long ttlMs) throws FerriteException {
        run(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.afterMs(ttlMs)), Shape.NOTHING);
    }

    /** Sets a key with an exact TTL, which counts from the commit. */
    public CompletableFuture<Void> putWithTtlMsAsync(byte[] key, byte[] value, long ttlMs) {
        return start(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.afterMs(ttlMs)), Shape.NOTHING);
    }

    /** Sets a key with an expiry in milliseconds since the Unix epoch. */
    public void putUntilMs(byte[] key, byte[] value, long expiresAtMs) throws FerriteException {
        run(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.atMs(expiresAtMs)), Shape.NOTHING);
    }

    /** Sets a key with an expiry in milliseconds since the Unix epoch. */
    public CompletableFuture<Void> putUntilMsAsync(byte[] key, byte[] value, long expiresAtMs) {
        return start(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.atMs(expiresAtMs)), Shape.NOTHING);
    }

    /** Reads a key, and sets it with the same expiry. An absent key becomes permanent. */
    public void putKeepingTtl(byte[] key, byte[] value) throws FerriteException {
        run(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.KEPT), Shape.NOTHING);
    }

    /** Reads a key, and sets it with the same expiry. An absent key becomes permanent. */
    public CompletableFuture<Void> putKeepingTtlAsync(byte[] key, byte[] value) {
        return start(Op.PUT_EXPIRING, Args.begin().bytes(key).bytes(value).expiry(Expiry.KEPT), Shape.NOTHING);
    }

    /** Sets all pairs. */
    public void batchPut(Collection<Pair> pairs) throws FerriteException {
        run(Op.BATCH_PUT, Args.begin().pairs(pairs), Shape.NOTHING);
    }

    /** Sets all pairs. */
    public CompletableFuture<Void> batchPutAsync(Collection<Pair> pairs) {
        return start(Op.BATCH_PUT, Args.begin().pairs(pairs), Shape.NOTHING);
    }

    /** Sets a key that must not exist. Otherwise this call or the commit fails with {@link Kind#EXISTS}. */
    public void insert(byte[] key, byte[] value) throws FerriteException {
        run(Op.INSERT, Args.begin().bytes(key).bytes(value), Shape.NOTHING);
    }

    /** Sets a key that must not exist. Otherwise this call or the commit fails with {@link Kind#EXISTS}. */
    public CompletableFuture<Void> insertAsync(byte[] key, byte[] value) {
        return start(Op.INSERT, Args.begin().bytes(key).bytes(value), Shape.NOTHING);
    }

    /** Deletes a key if it exists. */
    public void delete(byte[] key) throws FerriteException {
        run(Op.DELETE, Args.begin().bytes(key), Shape.NOTHING);
    }

    /** Deletes a key if it exists. */
    public CompletableFuture<Void> deleteAsync(byte[] key) {
        return start(Op.DELETE, Args.begin().bytes(key), Shape.NOTHING);
    }

    /**
     * Deletes the keys that the transaction sees from {@code start} inclusive to {@code end} exclusive (null: no bound), and
     * returns their number. The client holds them all in memory.
     */
    public long deleteRange(byte[] start, byte[] end) throws FerriteException {
        return run(Op.DELETE_RANGE, Args.begin().range(start, end), Shape.NUMBER);
    }

    /**
     * Deletes the keys that the transaction sees from {@code start} inclusive to {@code end} exclusive (null: no bound), and
     * returns their number. The client holds them all in memory.
     */
    public CompletableFuture<Long> deleteRangeAsync(byte[] start, byte[] end) {
        return start(Op.DELETE_RANGE, Args.begin().range(start, end), Shape.NUMBER);
    }

    /** Locks keys against writes by other transactions, without changing them. */
    public void lockKeys(Collection<byte[]> keys) throws FerriteException {
        run(Op.LOCK_KEYS, Args.begin().keys(keys), Shape.NOTHING);
    }

    /** Locks keys against writes by other transactions, without changing them. */
    public CompletableFuture<Void> lockKeysAsync(Collection<byte[]> keys) {
        return start(Op.LOCK_KEYS, Args.begin().keys(keys), Shape.NOTHING);
    }

    /** Lets the transaction commit only while the lease is held. Otherwise the commit fails with {@link Kind#LEASE_LOST}. */
    public void guard(Lease lease) throws FerriteException {
        run(Op.GUARD, lease.args(), Shape.NOTHING);
    }

    /** Lets the transaction commit only while the lease is held. Otherwise the commit fails with {@link Kind#LEASE_LOST}. */
    public CompletableFuture<Void> guardAsync(Lease lease) {
        return start(Op.GUARD, lease.args(), Shape.NOTHING);
    }

    /** Creates a savepoint. */
    public long savepoint() throws FerriteException {
        return run(Op.SAVEPOINT, Args.begin(), Shape.NUMBER);
    }

    /** Creates a savepoint. */
    public CompletableFuture<Long> savepointAsync() {
        return start(Op.SAVEPOINT, Args.begin(), Shape.NUMBER);
    }

    /** Undoes the writes since a savepoint, including those that failed. Locks are kept. */
    public void rollbackTo(long savepoint) throws FerriteException {
        run(Op.ROLLBACK_TO, Args.begin().u64(savepoint), Shape.NOTHING);
    }

    /** Undoes the writes since a savepoint, including those that failed. Locks are kept. */
    public CompletableFuture<Void> rollbackToAsync(long savepoint) {
        return start(Op.ROLLBACK_TO, Args.begin().u64(savepoint), Shape.NOTHING);
    }

    /**
     * Commits and returns the commit timestamp, unless there were no writes. A started commit continues if the call is cancelled.
     */
    public OptionalLong commit() throws FerriteException {
        return commit(false);
    }

    /** {@code hasReturned} is that of {@link Pending#beforeCommit}. */
    OptionalLong commit(boolean hasReturned) throws FerriteException {
        isEnded = true;
        pending.beforeCommit(hasReturned, true);
        return run(Op.COMMIT, Args.begin(), Shape.OPTIONAL);
    }

    /**
     * Commits and returns the commit timestamp, unless there were no writes. A started commit continues if the call is cancelled.
     */
    public CompletableFuture<OptionalLong> commitAsync() {
        isEnded = true;
        pending.beforeCommit(false, false);
        return start(Op.COMMIT, Args.begin(), Shape.OPTIONAL);
    }

    /** Discards the writes and releases the locks. */
    public void rollback() throws FerriteException {
        isEnded = true;
        run(Op.ROLLBACK, Args.begin(), Shape.NOTHING);
    }

    /** Discards the writes and releases the locks. */
    public CompletableFuture<Void> rollbackAsync() {
        isEnded = true;
        return start(Op.ROLLBACK, Args.begin(), Shape.NOTHING);
    }

    /** Returns whether a commit or rollback was started. */
    boolean isEnded() {
        return isEnded;
    }
}
