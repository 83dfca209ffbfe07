package io.ferrite.client;

import java.time.Duration;

/** The keys and the options of a watch. By default, it delivers the changes from now on. */
public final class WatchOptions {
    private final byte[] start;
    private final byte[] end;
    private final Options options = Options.none();

    private WatchOptions(String match, byte[] start, byte[] end) {
        this.start = start;
        this.end = end;
        options.with("match", match);
    }

    /** The keys from {@code start} inclusive to {@code end} exclusive (null: no bound). */
    public static WatchOptions range(byte[] start, byte[] end) {
        return new WatchOptions("range", start, end);
    }

    public static WatchOptions prefix(byte[] prefix) {
        return new WatchOptions("prefix", prefix, null);
    }

    public static WatchOptions key(byte[] key) {
        return new WatchOptions("key", key, null);
    }

    /** Like {@link #range(byte[], byte[])}, with the keys of a {@link View}. */
    public static WatchOptions range(Object start, Object end) {
        return range(Codec.bound(start), Codec.bound(end));
    }

    /** Like {@link #prefix(byte[])}, with a key of a {@link View}. A tuple selects the longer tuples that begin with it. */
    public static WatchOptions prefix(Object prefix) {
        ScanOptions keys = ScanOptions.prefix(prefix);
        return range(keys.start(), keys.end());
    }

    /** Like {@link #key(byte[])}, with a key of a {@link View}. */
    public static WatchOptions key(Object key) {
        return key(Codec.key(key));
    }

    /** Delivers the changes after a checkpoint. A checkpoint of another cluster is rejected. */
    public WatchOptions after(String checkpoint) {
        return with("after", checkpoint);
    }

    /** Delivers the changes after a timestamp of this cluster, such as that of a commit or a snapshot. */
    public WatchOptions after(long ts) {
        return after(Long.toUnsignedString(ts));
    }

    /** First delivers the values at the start, as puts. */
    public WatchOptions withSnapshot() {
        return with("snapshot", true);
    }

    /** Fills in {@link Change#oldValue} for transactional keys. */
    public WatchOptions withOldValues() {
        return with("old-values", true);
    }

    /** After this time without a change, an empty batch reports a newer checkpoint. The default is 5 s. */
    public WatchOptions progressInterval(Duration interval) {
        return with("progress-interval", interval);
    }

    /** Sets an option by name: also {@code buffer-bytes-max}, {@code split-transactions}, {@code skip-erased} and {@code name}. */
    public WatchOptions with(String name, Object value) {
        options.with(name, value);
        return this;
    }

    Args args() {
        return Args.begin().range(start, end).text(options.text());
    }
}
