package io.ferrite.client;

import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/**
 * Read operations shared by clients, snapshots and transactions. Each call has a blocking form, and a form that returns a future.
 * Cancelling the future cancels the request. An interrupt cancels a blocking call with {@link Kind#CANCELLED}, and the thread stays
 * interrupted.
 */
public abstract sealed class Reader extends Held permits RawClient, Snapshot, Transaction {
    Reader(long handle) {
        super(handle);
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
}
