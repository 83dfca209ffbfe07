package io.ferrite.client;

import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;

/** The transactional keys of a cluster or a keyspace. Each read or write is a transaction of its own. Threads can share it. */
public final class Database extends WritableView {
    /** The body of a transaction, which may throw a checked exception {@code E} of its own. */
    @FunctionalInterface
    public interface Work<T, E extends Exception> {
        T apply(Txn txn) throws E, FerriteException;
    }

    private Database(Object reply) {
        super(new Handle(Shape.handle(reply)));
    }

    private static final class Handle extends Held {
        Handle(long handle) {
            super(handle);
        }

        @Override
        boolean isWrite(int operation) {
            return operation == Op.LOCK;
        }

        @Override
        boolean isQuick(int operation) {
            return operation == Op.RUN;
        }

        @Override
        public void close() {
            Calls.now(handle, Op.CLOSE, Args.begin());
            super.close();
        }
    }

    /** Connects to {@code 127.0.0.1:2379}. */
    public static Database open() throws FerriteException {
        return open("127.0.0.1:2379");
    }

    /** Connects through the comma-separated addresses of PD or of entry ports, or with the path of a profile. */
    public static Database open(String endpoints) throws FerriteException {
        return open(endpoints, Options.none());
    }

    /** Like {@link #open(String)}, with client options. */
    public static Database open(String endpoints, Options options) throws FerriteException {
        return Calls.run(0, Op.OPEN, Args.begin().text(endpoints).text(options.text()), Database::new);
    }

    /** Like {@link #open(String, Options)}, without blocking. */
    public static CompletableFuture<Database> openAsync(String endpoints, Options options) {
        return Calls.start(Op.OPEN, Args.begin().text(endpoints).text(options.text()), Database::new);
    }

    /**
     * Calls {@code work} in a serializable transaction, commits it, and returns the function's result. After a conflict or a
     * temporary failure, it calls the function again, so that should have no other effects. At most one attempt commits. An
     * exception rolls the transaction back. It may have committed only after {@link Kind#UNDETERMINED}, or after an interrupt
     * during the commit. The function must not start another run.
     */
    public <T, E extends Exception> T run(Work<T, E> work) throws E, FerriteException {
        return run(Options.none(), work);
    }

    /** Like {@link #run(Work)}, with transaction options. */
    public <T, E extends Exception> T run(Options options, Work<T, E> work) throws E, FerriteException {
        return Attempts.run(held.run(Op.RUN, Attempts.args(options), Shape.TRANSACTION), work);
    }

    /**
     * Like {@link #run(Work)}, for a function that returns a future. The function must not block, because retries call it on the
     * completion thread. Cancelling the returned future rolls the transaction back, unless its commit has started.
     */
    public <T> CompletableFuture<T> runAsync(Work<? extends CompletionStage<T>, ?> work) {
        return runAsync(Options.none(), work);
    }

    /** Like {@link #runAsync(Work)}, with transaction options. */
    public <T> CompletableFuture<T> runAsync(Options options, Work<? extends CompletionStage<T>, ?> work) {
        return Attempts.start(held.start(Op.RUN, Attempts.args(options), Shape.TRANSACTION), work);
    }

    /**
     * Begins a serializable transaction without blocking. It is not retried, so its commit can throw {@link ConflictException}.
     */
    public Txn begin() throws FerriteException {
        return begin(Options.none());
    }

    /** Like {@link #begin()}, with transaction options. */
    public Txn begin(Options options) throws FerriteException {
        return held.run(Op.BEGIN, Args.begin().text(options.text()), Shape.TRANSACTION);
    }

    /** Commits all mutations if all checks hold, atomically and at most once. Otherwise it throws {@link CheckFailedException}. */
    public Applied.Committed apply(List<Check> checks, List<Mutation> mutations) throws FerriteException {
        return held.run(Op.APPLY, Args.begin().batch(checks, mutations), Shape.COMMITTED);
    }

    /** Like {@link #apply}, without blocking. */
    public CompletableFuture<Applied.Committed> applyAsync(List<Check> checks, List<Mutation> mutations) {
        return held.start(Op.APPLY, Args.begin().batch(checks, mutations), Shape.COMMITTED);
    }

    /** Like {@link #apply}, but a failed check is a result. */
    public Applied tryApply(List<Check> checks, List<Mutation> mutations) throws FerriteException {
        return held.run(Op.TRY_APPLY, Args.begin().batch(checks, mutations), Shape.APPLIED);
    }

    /** Like {@link #tryApply}, without blocking. */
    public CompletableFuture<Applied> tryApplyAsync(List<Check> checks, List<Mutation> mutations) {
        return held.start(Op.TRY_APPLY, Args.begin().batch(checks, mutations), Shape.APPLIED);
    }

    /** Returns a view whose reads all see the moment of its first read. */
    public Snapshot snapshot() throws FerriteException {
        return snapshot(0);
    }

    /** Returns a view of the data at a {@link #timestamp}. */
    public Snapshot snapshot(long ts) throws FerriteException {
        return snapshot(ts, ReadFrom.LEADER);
    }

    /** Like {@link #snapshot(long)}, with a choice of replicas. */
    public Snapshot snapshot(long ts, ReadFrom from) throws FerriteException {
        return new Snapshot(held.run(Op.SNAPSHOT, Args.begin().u64(ts).text(from.name().toLowerCase(Locale.ROOT)), Shape.NUMBER));
    }

    /**
     * Returns the latest view of the keys with a prefix that a standby or a fenced cluster serves at its first read, or the present
     * on a primary. It rejects reads of other keys.
     */
    public StaleView staleSnapshot(Object prefix) throws FerriteException {
        ScanOptions keys = ScanOptions.prefix(prefix);
        return staleSnapshot(keys.start(), keys.end());
    }

    /** Like {@link #staleSnapshot(Object)}, for the keys from {@code start} inclusive to {@code end} exclusive (null: no bound). */
    public StaleView staleSnapshot(Object start, Object end) throws FerriteException {
        ScanOptions keys = ScanOptions.range(start, end);
        return new StaleView(held.run(Op.STALE_SNAPSHOT, Args.begin().range(keys.start(), keys.end()), Shape.NUMBER));
    }

    /** Watches keys for changes. */
    public Watch watch(WatchOptions options) throws FerriteException {
        return held.run(Op.WATCH, options.args(), Watch::new);
    }

    /** Like {@link #watch(WatchOptions)}, without blocking. */
    public CompletableFuture<Watch> watchAsync(WatchOptions options) {
        return held.start(Op.WATCH, options.args(), Watch::new);
    }

    /** Waits until the lock at {@code key} is free, and acquires it. It outlives a dead holder by up to 10 seconds. */
    public Lease lock(Object key) throws FerriteException {
        return lock(key, LeaseOptions.ttl(Duration.ofSeconds(10)));
    }

    /** Like {@link #lock(Object)}, with a TTL and other options. */
    public Lease lock(Object key, LeaseOptions options) throws FerriteException {
        return held.run(Op.LOCK, options.args(Codec.key(key)), Shape.LEASE);
    }

    /** Like {@link #lock(Object, LeaseOptions)}, without blocking. */
    public CompletableFuture<Lease> lockAsync(Object key, LeaseOptions options) {
        return Acquisition.of(held.start(Op.LOCK, options.args(Codec.key(key)), Shape.LEASE));
    }

    /** Returns the {@link LeaseOptions#value} of a lock's holder, or null if the lock is free. */
    public byte[] holder(Object key) throws FerriteException {
        return held.run(Op.HOLDER, args(key), Shape.VALUE);
    }

    /** Like {@link #holder(Object)}, without blocking. */
    public CompletableFuture<byte[]> holderAsync(Object key) {
        return held.start(Op.HOLDER, args(key), Shape.VALUE);
    }

    /** Settles a write by its {@link FerriteException#token}. Unless it is committed, this rolls it back permanently. */
    public Outcome outcome(String token) throws FerriteException {
        return held.run(Op.OUTCOME, Args.begin().text(token), Shape.OUTCOME);
    }

    /** Like {@link #outcome(String)}, without blocking. */
    public CompletableFuture<Outcome> outcomeAsync(String token) {
        return held.start(Op.OUTCOME, Args.begin().text(token), Shape.OUTCOME);
    }

    /** Returns a timestamp that is greater than all earlier ones. */
    public long timestamp() throws FerriteException {
        return held.run(Op.TIMESTAMP, Args.begin(), Shape.NUMBER);
    }

    /** Like {@link #timestamp()}, without blocking. */
    public CompletableFuture<Long> timestampAsync() {
        return held.start(Op.TIMESTAMP, Args.begin(), Shape.NUMBER);
    }

    /** Returns the client's metrics in the Prometheus text format. */
    public String metrics() throws FerriteException {
        return held.run(Op.METRICS, Args.begin(), Shape.TEXT);
    }

    /** Returns the same database with another deadline per call. Closing it ends only its own watches. */
    public Database withDeadline(Duration deadline) throws FerriteException {
        return held.run(Op.WITH_DEADLINE, Args.begin().u64(Math.max(0, deadline.toMillis())), Database::new);
    }
}
