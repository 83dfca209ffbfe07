package io.ferrite.client;

import java.time.Duration;
import java.util.Collection;
import java.util.List;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;

/**
 * A raw (non-transactional) client; may be used from any thread. Each call has a blocking form, and a form that returns a future.
 * Cancelling the future cancels the request. An interrupt cancels a blocking call with {@link Kind#CANCELLED}, and the thread stays
 * interrupted.
 */
public final class RawClient extends Held {
    /** The result of {@link #ttl} for a key that does not expire. */
    public static final long FOREVER = Long.MAX_VALUE;

    private RawClient(long handle) {
        super(handle);
    }

    /** Connects through any of the comma-separated PD endpoints, each {@code host:port}. */
    public static RawClient connect(String endpoints, Options options) throws FerriteException {
        return Calls.run(0, Op.RAW_CONNECT, Args.begin().text(endpoints).text(options.text()), reply -> new RawClient(Shape.handle(reply)));
    }

    /** Connects through any of the comma-separated PD endpoints, each {@code host:port}. */
    public static CompletableFuture<RawClient> connectAsync(String endpoints, Options options) {
        return Calls.start(Op.RAW_CONNECT, Args.begin().text(endpoints).text(options.text()), reply -> new RawClient(Shape.handle(reply)));
    }

    /** Returns a handle to the same client with a different deadline per call. */
    public RawClient withDeadline(Duration deadline) throws FerriteException {
        return run(Op.WITH_DEADLINE, Args.begin().u64(Math.max(0, deadline.toMillis())), reply -> new RawClient(Shape.handle(reply)));
    }

    /**
     * Returns a handle to the same client that spreads gets and scans over all replicas. These follower reads are as fresh as
     * leader reads, but add a round trip to the leader.
     */
    public RawClient withReplicaReads() throws FerriteException {
        return run(Op.WITH_REPLICA_READS, Args.begin(), reply -> new RawClient(Shape.handle(reply)));
    }

    /** Watches keys for changes. {@code ferrite ctl feed enable} must have been run for them. */
    public Watch watch(WatchOptions options) throws FerriteException {
        return run(Op.WATCH, options.args(), Watch::new);
    }

    /** Watches keys for changes. {@code ferrite ctl feed enable} must have been run for them. */
    public CompletableFuture<Watch> watchAsync(WatchOptions options) {
        return start(Op.WATCH, options.args(), Watch::new);
    }

    /**
     * Ends the client's watches, and frees this handle. Calls in flight and handles that were created from it continue. On a handle
     * from a {@code with} method, it ends only that handle's watches.
     */
    @Override
    public void close() {
        Calls.now(handle, Op.CLOSE, Args.begin());
        super.close();
    }

    /** Returns the client's metrics in the Prometheus text format. */
    public String metrics() throws FerriteException {
        return run(Op.METRICS, Args.begin(), Shape.TEXT);
    }

    /** Returns the value of a key, or null if it does not exist. */
    public byte[] get(byte[] key) throws FerriteException {
        return run(Op.GET, Args.begin().bytes(key), Shape.VALUE);
    }

    /** Returns the value of a key, or null if it does not exist. */
    public CompletableFuture<byte[]> getAsync(byte[] key) {
        return start(Op.GET, Args.begin().bytes(key), Shape.VALUE);
    }

    /** Returns the pairs of those keys that exist, in key order. */
    public List<Pair> batchGet(Collection<byte[]> keys) throws FerriteException {
        return run(Op.BATCH_GET, Args.begin().keys(keys), Shape.PAIRS);
    }

    /** Returns the pairs of those keys that exist, in key order. */
    public CompletableFuture<List<Pair>> batchGetAsync(Collection<byte[]> keys) {
        return start(Op.BATCH_GET, Args.begin().keys(keys), Shape.PAIRS);
    }

    /** Creates a scan of a range. It starts when its first page is read. */
    public Scan scan(ScanOptions options) throws FerriteException {
        return new Scan(run(Op.SCAN, options.args(), Shape.NUMBER), this);
    }

    /** Sets a key. */
    public void put(byte[] key, byte[] value) throws FerriteException {
        run(Op.PUT, Args.begin().bytes(key).bytes(value).u64(0), Shape.NOTHING);
    }

    /** Sets a key. */
    public CompletableFuture<Void> putAsync(byte[] key, byte[] value) {
        return start(Op.PUT, Args.begin().bytes(key).bytes(value).u64(0), Shape.NOTHING);
    }

    /** Sets a key with a TTL, rounded up to seconds. */
    public void put(byte[] key, byte[] value, Duration ttl) throws FerriteException {
        run(Op.PUT, Args.begin().bytes(key).bytes(value).u64(Math.max(1, ttl.toMillis())), Shape.NOTHING);
    }

    /** Sets a key with a TTL, rounded up to seconds. */
    public CompletableFuture<Void> putAsync(byte[] key, byte[] value, Duration ttl) {
        return start(Op.PUT, Args.begin().bytes(key).bytes(value).u64(Math.max(1, ttl.toMillis())), Shape.NOTHING);
    }

    /** Deletes a key if it exists. */
    public void delete(byte[] key) throws FerriteException {
        run(Op.DELETE, Args.begin().bytes(key), Shape.NOTHING);
    }

    /** Deletes a key if it exists. */
    public CompletableFuture<Void> deleteAsync(byte[] key) {
        return start(Op.DELETE, Args.begin().bytes(key), Shape.NOTHING);
    }

    /** Sets all pairs. The batch is not atomic. */
    public void batchPut(Collection<Pair> pairs) throws FerriteException {
        run(Op.BATCH_PUT, Args.begin().pairs(pairs).u64(0), Shape.NOTHING);
    }

    /** Sets all pairs. The batch is not atomic. */
    public CompletableFuture<Void> batchPutAsync(Collection<Pair> pairs) {
        return start(Op.BATCH_PUT, Args.begin().pairs(pairs).u64(0), Shape.NOTHING);
    }

    /** Sets all pairs with a TTL, rounded up to seconds. */
    public void batchPut(Collection<Pair> pairs, Duration ttl) throws FerriteException {
        run(Op.BATCH_PUT, Args.begin().pairs(pairs).u64(Math.max(1, ttl.toMillis())), Shape.NOTHING);
    }

    /** Sets all pairs with a TTL, rounded up to seconds. */
    public CompletableFuture<Void> batchPutAsync(Collection<Pair> pairs, Duration ttl) {
        return start(Op.BATCH_PUT, Args.begin().pairs(pairs).u64(Math.max(1, ttl.toMillis())), Shape.NOTHING);
    }

    /** Deletes the given keys. */
    public void batchDelete(Collection<byte[]> keys) throws FerriteException {
        run(Op.BATCH_DELETE, Args.begin().keys(keys), Shape.NOTHING);
    }

    /** Deletes the given keys. */
    public CompletableFuture<Void> batchDeleteAsync(Collection<byte[]> keys) {
        return start(Op.BATCH_DELETE, Args.begin().keys(keys), Shape.NOTHING);
    }

    /** Deletes all keys from {@code start} inclusive to {@code end} exclusive (null: no bound). */
    public void deleteRange(byte[] start, byte[] end) throws FerriteException {
        run(Op.DELETE_RANGE, Args.begin().range(start, end), Shape.NOTHING);
    }

    /** Deletes all keys from {@code start} inclusive to {@code end} exclusive (null: no bound). */
    public CompletableFuture<Void> deleteRangeAsync(byte[] start, byte[] end) {
        return start(Op.DELETE_RANGE, Args.begin().range(start, end), Shape.NOTHING);
    }

    /**
     * Sets a key to {@code value} (null removes it) if its value is {@code expected} (null: if it does not exist). It is never
     * retried after an unknown outcome.
     */
    public Swap compareAndSwap(byte[] key, byte[] expected, byte[] value) throws FerriteException {
        return run(Op.COMPARE_AND_SWAP, Args.begin().bytes(key).optional(expected).optional(value), Shape.SWAP);
    }

    /**
     * Sets a key to {@code value} (null removes it) if its value is {@code expected} (null: if it does not exist). It is never
     * retried after an unknown outcome.
     */
    public CompletableFuture<Swap> compareAndSwapAsync(byte[] key, byte[] expected, byte[] value) {
        return start(Op.COMPARE_AND_SWAP, Args.begin().bytes(key).optional(expected).optional(value), Shape.SWAP);
    }

    /** Returns a key's remaining TTL in seconds, {@link #FOREVER}, or empty if it does not exist. */
    public OptionalLong ttl(byte[] key) throws FerriteException {
        return run(Op.TTL, Args.begin().bytes(key), Shape.OPTIONAL);
    }

    /** Returns a key's remaining TTL in seconds, {@link #FOREVER}, or empty if it does not exist. */
    public CompletableFuture<OptionalLong> ttlAsync(byte[] key) {
        return start(Op.TTL, Args.begin().bytes(key), Shape.OPTIONAL);
    }

    /** Computes the checksum of the pairs in a range. */
    public Checksum checksum(byte[] start, byte[] end) throws FerriteException {
        return run(Op.CHECKSUM, Args.begin().range(start, end), Shape.CHECKSUM);
    }

    /** Computes the checksum of the pairs in a range. */
    public CompletableFuture<Checksum> checksumAsync(byte[] start, byte[] end) {
        return start(Op.CHECKSUM, Args.begin().range(start, end), Shape.CHECKSUM);
    }
}
