package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.util.AbstractList;
import java.util.Collection;
import java.util.OptionalLong;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Semaphore;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;

/**
 * Checks that neither the heap nor the native library retains memory after many calls and abandoned transactions.
 *
 * <pre>Leaks ENDPOINTS [CALLS]</pre>
 */
public final class Leaks {
    private static final int IN_FLIGHT = 64;
    /** The allowed growth of the heap after the first tenth of the calls. */
    private static final long GROWTH_BYTES_MAX = 2 << 20;
    private static final Options PESSIMISTIC = Options.pessimistic();

    private Leaks() {}

    public static void main(String[] args) throws Exception {
        long calls = args.length > 1 ? Long.parseLong(args[1]) : 1_000_000;
        try (RawClient raw = RawClient.connect(args[0], Options.none()); Database db = Database.open(args[0], Options.none())) {
            byte[] key = "leaks".getBytes(StandardCharsets.US_ASCII);
            raw.put(key, new byte[100]);
            get(raw, key, calls / 10);
            long warm = held();
            get(raw, key, calls - calls / 10);
            long end = held();
            System.out.printf("%d calls: the heap holds %d KiB, after a tenth of them %d KiB%n", calls, end >> 10, warm >> 10);
            if (end - warm > GROWTH_BYTES_MAX || Calls.underWay() != 0) {
                throw new AssertionError("the heap grows, or " + Calls.underWay() + " calls have not ended");
            }
            closedAtOnce(db);
            waitsForItself(db);
            scanOfClosed(db);
            madeByCalls(raw, key);
            for (int at = 0; at < 1000; at++) {
                db.begin(Options.none());
            }
            // Only the two clients must remain. The garbage collector frees the abandoned transactions.
            for (int tries = 0; Native.handles() > 2; tries++) {
                if (tries == 100) {
                    throw new AssertionError(Native.handles() + " handles are held, wanted 2");
                }
                System.gc();
                Thread.sleep(50);
            }
            System.out.println("1000 forgotten transactions: their handles are gone");
        }
        if (Native.handles() != 0) {
            throw new AssertionError(Native.handles() + " handles are held at the end");
        }
    }

    /** Runs {@code work} on the completion thread, as the callback of a call that is certainly still in flight. */
    private static <T> CompletableFuture<T> inCallback(Database db, Supplier<T> work) throws FerriteException {
        byte[] key = "leaks/gate".getBytes(StandardCharsets.US_ASCII);
        try (Txn holder = db.begin(PESSIMISTIC); Txn waiter = db.begin(PESSIMISTIC)) {
            holder.put(key, key);
            CompletableFuture<T> done = waiter.putAsync(key, key).thenApply(put -> work.get());
            holder.rollback();
            return done;
        }
    }

    /** A call that a callback has started continues if any thread then closes its handle. */
    private static void closedAtOnce(Database db) throws Exception {
        Txn txn = db.begin(Options.none());
        txn.put("leaks/closed".getBytes(StandardCharsets.US_ASCII), new byte[1]);
        CompletableFuture<CompletableFuture<OptionalLong>> started = new CompletableFuture<>();
        CompletableFuture<Void> closed = new CompletableFuture<>();
        inCallback(db, () -> started.complete(txn.commitAsync()) && closed.join() == null);
        CompletableFuture<OptionalLong> committed = started.get();
        txn.close();
        closed.complete(null);
        if (committed.get().isEmpty()) {
            throw new AssertionError("nothing was committed");
        }
    }

    /** A callback that waits for a call gets an exception, and other calls continue. */
    private static void waitsForItself(Database db) throws Exception {
        CompletableFuture<Long> waited = inCallback(db, () -> db.timestampAsync().thenApply(ts -> ts).join());
        Throwable error = waited.handle((ts, failure) -> failure).get(20, TimeUnit.SECONDS);
        if (error == null || !(error.getCause() instanceof IllegalStateException)) {
            throw new AssertionError("it ended with " + error);
        }
        db.timestampAsync().get();
    }

    /** An unread scan does not keep the locks of its closed transaction. */
    private static void scanOfClosed(Database db) throws Exception {
        byte[] key = "leaks/scanned".getBytes(StandardCharsets.US_ASCII);
        Txn txn = db.begin(PESSIMISTIC);
        txn.put(key, key);
        try (Scan unread = txn.scan(ScanOptions.range(key, new byte[0])); Txn next = db.begin(PESSIMISTIC)) {
            txn.close();
            next.put(key, key);
            if (!unread.nextPage(0).handle((page, failure) -> failure != null).get()) {
                throw new AssertionError("a transaction that was closed is read");
            }
        }
    }

    /** A collection may use the client to produce its elements while another call is encoding them. */
    private static void madeByCalls(RawClient raw, byte[] key) throws FerriteException {
        Collection<byte[]> keys = new AbstractList<>() {
            @Override
            public byte[] get(int at) {
                raw.getAsync(new byte[at]);
                return key;
            }

            @Override
            public int size() {
                return 2;
            }
        };
        if (raw.batchGet(keys).size() != 1) {
            throw new AssertionError("other keys were asked for");
        }
    }

    private static void get(RawClient raw, byte[] key, long calls) throws InterruptedException {
        Semaphore room = new Semaphore(IN_FLIGHT);
        AtomicLong failed = new AtomicLong();
        for (long at = 0; at < calls; at++) {
            room.acquire();
            raw.getAsync(key).whenComplete((value, error) -> {
                if (error != null || value.length != 100) {
                    failed.incrementAndGet();
                }
                room.release();
            });
        }
        room.acquire(IN_FLIGHT);
        if (failed.get() > 0) {
            throw new AssertionError(failed.get() + " calls failed");
        }
    }

    private static long held() throws InterruptedException {
        for (int at = 0; at < 3; at++) {
            System.gc();
            Thread.sleep(100);
        }
        Runtime runtime = Runtime.getRuntime();
        return runtime.totalMemory() - runtime.freeMemory();
    }
}
