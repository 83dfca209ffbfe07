package io.ferrite.client;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;

/** The transactional keys of a cluster or a keyspace. Each read or write is a transaction of its own. Threads can share it. */
public final class Database extends WritableView {
    /** The library gives its handle the defaults of {@link #open}: serializable transactions, exact TTLs and the commit rule. */
    private final TxnClient client;

    /** The body of a transaction, which may throw a checked exception {@code E} of its own. */
    @FunctionalInterface
    public interface Work<T, E extends Exception> {
        T apply(Txn txn) throws E, FerriteException;
    }

    private Database(TxnClient client) {
        super(client);
        this.client = client;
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
        return Calls.run(0, Op.OPEN, Args.begin().text(endpoints).text(options.text()), Database::of);
    }

    /** Like {@link #open(String, Options)}, without blocking. */
    public static CompletableFuture<Database> openAsync(String endpoints, Options options) {
        return Calls.start(Op.OPEN, Args.begin().text(endpoints).text(options.text()), Database::of);
    }

    /**
     * Calls {@code work} in a serializable transaction, commits it, and returns the function's result. After a conflict or a
     * temporary failure, it calls the function again, so that should have no other effects. At most one attempt commits. An
     * exception rolls the transaction back. It may have committed only after {@link Kind#UNDETERMINED}, or after an interrupt
     * during the commit.
     */
    public <T, E extends Exception> T run(Work<T, E> work) throws E, FerriteException {
        return run(Options.none(), work);
    }

    /** Like {@link #run(Work)}, with transaction options. */
    public <T, E extends Exception> T run(Options options, Work<T, E> work) throws E, FerriteException {
        try {
            return client.run(options, txn -> finished(work.apply(new Txn(txn))));
        } catch (FerriteException | RuntimeException error) {
            throw error;
        } catch (Exception error) {
            @SuppressWarnings("unchecked") // only the function throws other exceptions
            E own = (E) error;
            throw own;
        }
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
        return client.runAsync(options, txn -> work.apply(new Txn(txn)));
    }

    /**
     * Begins a serializable transaction without blocking. It is not retried, so its commit can throw {@link ConflictException}.
     */
    public Txn begin() throws FerriteException {
        return begin(Options.none());
    }

    /** Like {@link #begin()}, with transaction options. */
    public Txn begin(Options options) throws FerriteException {
        return new Txn(client.begin(options));
    }

    /** Commits all mutations if all checks hold, atomically and at most once. A failed check is a result, not an exception. */
    public Applied apply(List<Check> checks, List<Mutation> mutations) throws FerriteException {
        return client.apply(checks, mutations.stream().map(Mutation::exact).toList());
    }

    /** Like {@link #apply(List, List)}, without blocking. */
    public CompletableFuture<Applied> applyAsync(List<Check> checks, List<Mutation> mutations) {
        return client.applyAsync(checks, mutations.stream().map(Mutation::exact).toList());
    }

    /** Returns a view whose reads all see the moment of its first read. */
    public View snapshot() throws FerriteException {
        return new View(client.snapshot());
    }

    /** Returns a view of the data at a {@link #timestamp}. */
    public View snapshot(long ts) throws FerriteException {
        return new View(client.snapshot(ts));
    }

    /** Like {@link #snapshot(long)}, with a choice of replicas. */
    public View snapshot(long ts, ReadFrom from) throws FerriteException {
        return new View(client.snapshot(ts, from));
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
        return new StaleView(new Snapshot(held.run(Op.STALE_SNAPSHOT, Args.begin().range(keys.start(), keys.end()), Shape.NUMBER)));
    }

    /** Watches keys for changes. */
    public Watch watch(WatchOptions options) throws FerriteException {
        return client.watch(options);
    }

    /** Like {@link #watch(WatchOptions)}, without blocking. */
    public CompletableFuture<Watch> watchAsync(WatchOptions options) {
        return client.watchAsync(options);
    }

    /** Waits until the lock at {@code key} is free, and acquires it. It outlives a dead holder by up to 10 seconds. */
    public Lease lock(Object key) throws FerriteException {
        return lock(key, LeaseOptions.ttl(Duration.ofSeconds(10)));
    }

    /** Like {@link #lock(Object)}, with a TTL and other options. */
    public Lease lock(Object key, LeaseOptions options) throws FerriteException {
        return client.lock(Codec.key(key), options);
    }

    /** Like {@link #lock(Object, LeaseOptions)}, without blocking. */
    public CompletableFuture<Lease> lockAsync(Object key, LeaseOptions options) {
        return client.lockAsync(Codec.key(key), options);
    }

    /** Returns the {@link LeaseOptions#value} of a lock's holder, or null if the lock is free. */
    public byte[] holder(Object key) throws FerriteException {
        return client.holder(Codec.key(key));
    }

    /** Like {@link #holder(Object)}, without blocking. */
    public CompletableFuture<byte[]> holderAsync(Object key) {
        return client.holderAsync(Codec.key(key));
    }

    /** Settles a write by its {@link FerriteException#token}. Unless it is committed, this rolls it back permanently. */
    public Outcome outcome(String token) throws FerriteException {
        return client.outcome(token);
    }

    /** Like {@link #outcome(String)}, without blocking. */
    public CompletableFuture<Outcome> outcomeAsync(String token) {
        return client.outcomeAsync(token);
    }

    /** Returns a timestamp that is greater than all earlier ones. */
    public long timestamp() throws FerriteException {
        return client.timestamp();
    }

    /** Like {@link #timestamp()}, without blocking. */
    public CompletableFuture<Long> timestampAsync() {
        return client.timestampAsync();
    }

    /** Returns the client's metrics in the Prometheus text format. */
    public String metrics() throws FerriteException {
        return client.metrics();
    }

    /** Returns the same database with another deadline per call. */
    public Database withDeadline(Duration deadline) throws FerriteException {
        return new Database(client.withDeadline(deadline));
    }

    private static Database of(Object reply) {
        return new Database(new TxnClient(Shape.handle(reply)));
    }

    /** Rejects a function's result if its work would happen after the commit. */
    private static <T> T finished(T result) {
        if (result instanceof Future || result instanceof CompletionStage) {
            throw new IllegalArgumentException("the function of run() returned a future: join it, or use runAsync()");
        }
        if (result instanceof Cursor) {
            throw new IllegalArgumentException("the function of run() returned a scan: return its toList()");
        }
        return result;
    }
}
