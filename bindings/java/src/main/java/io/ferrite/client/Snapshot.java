package io.ferrite.client;

import java.util.Collection;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** A view of the data at one moment. */
public sealed class Snapshot extends View permits StaleView {
    Snapshot(long handle) {
        super(new Held(handle));
    }

    /** Like {@link #getMany}, with commit timestamps and expiries. */
    public List<Entry> getEntries(Collection<?> keys) throws FerriteException {
        List<byte[]> encoded = Codec.keys(keys);
        return held.run(Op.BATCH_GET_ENTRIES, Args.begin().keys(encoded), entriesOf(encoded));
    }

    /** Like {@link #getEntries}, without blocking. */
    public CompletableFuture<List<Entry>> getEntriesAsync(Collection<?> keys) {
        List<byte[]> encoded = Codec.keys(keys);
        return held.start(Op.BATCH_GET_ENTRIES, Args.begin().keys(encoded), entriesOf(encoded));
    }

    /** Like {@link #scan(ScanOptions)}, with commit timestamps and expiries. */
    public EntryScan scanEntries(ScanOptions options) throws FerriteException {
        return new EntryScan(held.run(Op.SCAN_ENTRIES, options.args(), Shape.NUMBER), held);
    }

    private static Function<Object, List<Entry>> entriesOf(List<byte[]> keys) {
        return Shape.ENTRIES.andThen(entries -> inOrder(keys, entries, entry -> entry));
    }
}
