package io.ferrite.client;

import java.nio.ByteBuffer;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * The reads of a {@link Database}, a snapshot and a {@link Txn}; may be used from any thread.
 *
 * <p>A key is a String, which is stored as UTF-8, a {@code byte[]}, or a List as a {@link Tuple}. Anything else throws
 * IllegalArgumentException. Cancelling a future cancels its request. An interrupt cancels a blocking call with
 * {@link Kind#CANCELLED}, and the thread stays interrupted.
 */
public sealed class View implements AutoCloseable permits Snapshot, WritableView {
    private static final Function<Object, String> TEXT = Shape.VALUE.andThen(Codec::text);

    final Held held;

    View(Held held) {
        this.held = held;
    }

    /** Returns the value of a key, or null if there is none. */
    public byte[] get(Object key) throws FerriteException {
        return held.run(Op.GET, args(key), Shape.VALUE);
    }

    /** Like {@link #get(Object)}, without blocking. */
    public CompletableFuture<byte[]> getAsync(Object key) {
        return held.start(Op.GET, args(key), Shape.VALUE);
    }

    /** Like {@link #get}, for a value in UTF-8. Any other value throws IllegalArgumentException. */
    public String getText(Object key) throws FerriteException {
        return held.run(Op.GET, args(key), TEXT);
    }

    /** Like {@link #getText(Object)}, without blocking. */
    public CompletableFuture<String> getTextAsync(Object key) {
        return held.start(Op.GET, args(key), TEXT);
    }

    /** Like {@link #get}, with the commit timestamp and the expiry. */
    public Entry getEntry(Object key) throws FerriteException {
        return held.run(Op.GET_ENTRY, args(key), Shape.ENTRY);
    }

    /** Like {@link #getEntry(Object)}, without blocking. */
    public CompletableFuture<Entry> getEntryAsync(Object key) {
        return held.start(Op.GET_ENTRY, args(key), Shape.ENTRY);
    }

    /** Returns the values of {@code keys} at one moment, in the same order. That of an absent key is null. */
    public List<byte[]> getMany(Collection<?> keys) throws FerriteException {
        List<byte[]> encoded = Codec.keys(keys);
        return held.run(Op.BATCH_GET, Args.begin().keys(encoded), valuesOf(encoded));
    }

    /** Like {@link #getMany(Collection)}, without blocking. */
    public CompletableFuture<List<byte[]>> getManyAsync(Collection<?> keys) {
        List<byte[]> encoded = Codec.keys(keys);
        return held.start(Op.BATCH_GET, Args.begin().keys(encoded), valuesOf(encoded));
    }

    /** Scans the keys with a prefix. A tuple is a prefix of the longer tuples that begin with it. */
    public Scan scan(Object prefix) throws FerriteException {
        return scan(ScanOptions.prefix(prefix));
    }

    /** Scans a range as it was at one moment. This call does not block: the scan starts when its first page is read. */
    public Scan scan(ScanOptions options) throws FerriteException {
        return new Scan(held.run(Op.SCAN, options.args(), Shape.NUMBER), held);
    }

    /** Later calls fail with {@link Kind#CLOSED}. An unfinished transaction rolls back, and a database's watches end. */
    @Override
    public void close() {
        held.close();
    }

    static Args args(Object key) {
        byte[] encoded = Codec.key(key);
        return Args.begin().bytes(encoded);
    }

    static Function<Object, List<byte[]>> valuesOf(List<byte[]> keys) {
        return Shape.PAIRS.andThen(pairs -> inOrder(keys, pairs, Pair::value));
    }

    /** Returns a part of the item of each key, or null if it has none. */
    static <T extends KeyValue, P> List<P> inOrder(List<byte[]> keys, List<T> items, Function<T, P> part) {
        Map<ByteBuffer, P> found = HashMap.newHashMap(items.size());
        items.forEach(item -> found.put(ByteBuffer.wrap(item.key()), part.apply(item)));
        return keys.stream().map(key -> found.get(ByteBuffer.wrap(key))).toList();
    }
}
