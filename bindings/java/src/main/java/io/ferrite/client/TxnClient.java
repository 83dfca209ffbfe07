package io.ferrite.client;

import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/** A client for transactions; may be used from any thread. */
public final class TxnClient extends Held {
    /** For {@link #snapshot}: the first read takes the timestamp. */
    public static final long NOW = 0;
    /** For {@link #snapshot}: reads the latest version of each key, which is not consistent across keys. */
    public static final long LATEST = -1;

    TxnClient(long handle) {
        super(handle);
    }

    @Override
    boolean isWrite(int operation) {
        return operation == Op.LOCK;
    }

    @Override
    boolean isQuick(int operation) {
        return operation == Op.BEGIN || operation == Op.RUN;
    }

    /** Connects through any of the comma-separated PD endpoints, each {@code host:port}. */
    public static TxnClient connect(String endpoints, Options options) throws FerriteException {
        return Calls.run(0, Op.TXNS_CONNECT, Args.begin().text(endpoints).text(options.text()), reply -> new TxnClient(Shape.handle(reply)));
    }

    /** Connects through any of the comma-separated PD endpoints, each {@code host:port}. */
    public static CompletableFuture<TxnClient> connectAsync(String endpoints, Options options) {
        return Calls.start(Op.TXNS_CONNECT, Args.begin().text(endpoints).text(options.text()), reply -> new TxnClient(Shape.handle(reply)));
    }

    /** Returns a handle to the same client with a different deadline per call, also in its transactions. */
    public TxnClient withDeadline(Duration deadline) throws FerriteException {
        return run(Op.WITH_DEADLINE, Args.begin().u64(Math.max(0, deadline.toMillis())), reply -> new TxnClient(Shape.handle(reply)));
    }

    /** Watches keys for changes. */
    public Watch watch(WatchOptions options) throws FerriteException {
        return run(Op.WATCH, options.args(), Watch::new);
    }

    /** Watches keys for changes. */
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

    /** Creates a snapshot whose first read gets the timestamp. */
    public Snapshot snapshot() throws FerriteException {
        return snapshot(NOW);
    }

    /** Creates a snapshot at {@code ts}: a timestamp from {@link #timestamp}, {@link #NOW} or {@link #LATEST}. */
    public Snapshot snapshot(long ts) throws FerriteException {
        return snapshot(ts, ReadFrom.LEADER);
    }

    /** Creates a snapshot at {@code ts} that reads from the given replicas. */
    public Snapshot snapshot(long ts, ReadFrom from) throws FerriteException {
        Args args = Args.begin().u64(ts).text(from.name().toLowerCase(Locale.ROOT));
        return run(Op.SNAPSHOT, args, reply -> new Snapshot(Shape.NUMBER.apply(reply)));
    }

    /** Like {@link #run(Options, Work)}, with the default options. */
    public <T> T run(Work<T> work) throws Exception {
        return run(Options.none(), work);
    }

    /**
     * Calls {@code work} in a transaction, commits it, and returns the function's result. After a conflict or a temporary
     * failure, it calls the function again in a new transaction, until the deadline. At most one of them commits, so the function
     * should have no effects outside the cluster. It must not commit or roll back. If it returns a {@link Future} or a
     * {@link CompletionStage}, this first waits for that.
     *
     * <p>An exception of the function rolls the transaction back. It is rethrown, unless one of the transaction's calls had a
     * retryable error and there is time for another attempt. The outcome is unknown only after an interrupt during the commit, or
     * after {@link Kind#UNDETERMINED}, which has a {@link FerriteException#token}.
     */
    public <T> T run(Options options, Work<T> work) throws Exception {
        return Attempts.run(run(Op.RUN, Args.begin().text(options.text()), Shape.TRANSACTION), work);
    }

    /** Like {@link #runAsync(Options, Work)}, with the default options. */
    public <T> CompletableFuture<T> runAsync(Work<? extends CompletionStage<T>> work) {
        return runAsync(Options.none(), work);
    }

    /**
     * Like {@link #run(Options, Work)}, for a function that returns a future. The function must not block, because retries call
     * it on the completion thread. Cancelling the returned future, or {@code orTimeout} on it, rolls back the current attempt and
     * starts no other. A started commit continues.
     */
    public <T> CompletableFuture<T> runAsync(Options options, Work<? extends CompletionStage<T>> work) {
        return Attempts.start(start(Op.RUN, Args.begin().text(options.text()), Shape.TRANSACTION), work);
    }

    /**
     * Commits all mutations if all checks hold, atomically and at most once. A key can have only one mutation. A counter that
     * overflows or is not a number fails the batch with {@link Kind#REFUSED}.
     */
    public Applied apply(List<Check> checks, List<Mutation> mutations) throws FerriteException {
        return run(Op.APPLY, Args.begin().batch(checks, mutations), Shape.APPLIED);
    }

    /**
     * Commits all mutations if all checks hold, atomically and at most once. A key can have only one mutation. A counter that
     * overflows or is not a number fails the batch with {@link Kind#REFUSED}.
     */
    public CompletableFuture<Applied> applyAsync(List<Check> checks, List<Mutation> mutations) {
        return start(Op.APPLY, Args.begin().batch(checks, mutations), Shape.APPLIED);
    }

    /** Settles the commit of a {@link FerriteException#token}. It rolls the transaction back unless it is already committed. */
    public Outcome outcome(String token) throws FerriteException {
        return run(Op.OUTCOME, Args.begin().text(token), Shape.OUTCOME);
    }

    /** Settles the commit of a {@link FerriteException#token}. It rolls the transaction back unless it is already committed. */
    public CompletableFuture<Outcome> outcomeAsync(String token) {
        return start(Op.OUTCOME, Args.begin().text(token), Shape.OUTCOME);
    }

    /**
     * Runs {@code work} in one transaction, without retries. Commits if it returns without having ended the transaction, and
     * rolls back if it throws or the thread is interrupted. If it returns a {@link Future} or a {@link CompletionStage}, this
     * first waits for that, and rolls back and throws its exception if it fails.
     */
    public <T> T transaction(Options options, Work<T> work) throws Exception {
        try (Transaction txn = begin(options)) {
            T done = work.apply(txn);
            if (!txn.isEnded()) {
                Attempts.awaitIfFuture(done);
            }
            if (!txn.isEnded()) {
                txn.commit(true);
            }
            return done;
        }
    }

    /** Waits until the lock at {@code key} is free, and acquires it. */
    public Lease lock(byte[] key, LeaseOptions options) throws FerriteException {
        return run(Op.LOCK, options.args(key), Shape.LEASE);
    }

    /** Waits until the lock at {@code key} is free, and acquires it. */
    public CompletableFuture<Lease> lockAsync(byte[] key, LeaseOptions options) {
        return Acquisition.of(start(Op.LOCK, options.args(key), Shape.LEASE));
    }

    /** Returns the {@link LeaseOptions#value} of a lock's holder, or null if the lock is free. */
    public byte[] holder(byte[] key) throws FerriteException {
        return run(Op.HOLDER, Args.begin().bytes(key), Shape.VALUE);
    }

    /** Returns the {@link LeaseOptions#value} of a lock's holder, or null if the lock is free. */
    public CompletableFuture<byte[]> holderAsync(byte[] key) {
        return start(Op.HOLDER, Args.begin().bytes(key), Shape.VALUE);
    }

    /** The body of a transaction. */
    public interface Work<T> {
        T apply(Transaction txn) throws Exception;
    }

    /** Creates a transaction. It begins with its first read, lock or commit. */
    public Transaction begin(Options options) throws FerriteException {
        return run(Op.BEGIN, Args.begin().text(options.text()), Shape.TRANSACTION);
    }

    /** Creates a transaction. It begins with its first read, lock or commit. */
    public CompletableFuture<Transaction> beginAsync(Options options) {
        return start(Op.BEGIN, Args.begin().text(options.text()), Shape.TRANSACTION);
    }

    /** Gets a timestamp from PD that is greater than all earlier ones. */
    public long timestamp() throws FerriteException {
        return run(Op.TIMESTAMP, Args.begin(), Shape.NUMBER);
    }

    /** Gets a timestamp from PD that is greater than all earlier ones. */
    public CompletableFuture<Long> timestampAsync() {
        return start(Op.TIMESTAMP, Args.begin(), Shape.NUMBER);
    }

    /** Resolves old locks and advances the GC safe point. Returns the resulting safe point. */
    public long gc(long safePoint) throws FerriteException {
        return run(Op.GC, Args.begin().u64(safePoint), Shape.NUMBER);
    }

    /** Resolves old locks and advances the GC safe point. Returns the resulting safe point. */
    public CompletableFuture<Long> gcAsync(long safePoint) {
        return start(Op.GC, Args.begin().u64(safePoint), Shape.NUMBER);
    }

    /** Resolves the range's locks of transactions that started at or before {@code ts}. Returns the number of locks. */
    public long resolveLocks(byte[] start, byte[] end, long ts) throws FerriteException {
        return run(Op.RESOLVE_LOCKS, Args.begin().range(start, end).u64(ts), Shape.NUMBER);
    }

    /** Resolves the range's locks of transactions that started at or before {@code ts}. Returns the number of locks. */
    public CompletableFuture<Long> resolveLocksAsync(byte[] start, byte[] end, long ts) {
        return start(Op.RESOLVE_LOCKS, Args.begin().range(start, end).u64(ts), Shape.NUMBER);
    }
}
