package io.ferrite.client;

import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;

/** A read-only view of the data committed at or before a timestamp; may be used from any thread. */
public final class Snapshot extends Reader {
    Snapshot(long handle) {
        super(handle);
    }

    /** Like {@link #get}, with the commit timestamp and the expiry. */
    public Entry getEntry(byte[] key) throws FerriteException {
        return run(Op.GET_ENTRY, Args.begin().bytes(key), Shape.ENTRY);
    }

    /** Like {@link #get}, with the commit timestamp and the expiry. */
    public CompletableFuture<Entry> getEntryAsync(byte[] key) {
        return start(Op.GET_ENTRY, Args.begin().bytes(key), Shape.ENTRY);
    }

    /** Like {@link #batchGet}, with commit timestamps and expiries. */
    public List<Entry> batchGetEntries(Collection<byte[]> keys) throws FerriteException {
        return run(Op.BATCH_GET_ENTRIES, Args.begin().keys(keys), Shape.ENTRIES);
    }

    /** Like {@link #batchGet}, with commit timestamps and expiries. */
    public CompletableFuture<List<Entry>> batchGetEntriesAsync(Collection<byte[]> keys) {
        return start(Op.BATCH_GET_ENTRIES, Args.begin().keys(keys), Shape.ENTRIES);
    }

    /** Like {@link #scan}, with commit timestamps and expiries. */
    public EntryScan scanEntries(ScanOptions options) throws FerriteException {
        return new EntryScan(run(Op.SCAN_ENTRIES, options.args(), Shape.NUMBER), this);
    }
}
