package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicInteger;

/** Tests behavior that is specific to Java: futures, timeouts and interrupts. The argument is the endpoint of a cluster. */
public final class Idiom {
    private static final Options PESSIMISTIC = Options.pessimistic();
    private static final int WAYS_TO_STOP = 4;
    private static Database db;

    private Idiom() {}

    public static void main(String[] args) throws Exception {
        db = Database.open(args[0], Options.none().deadline(Duration.ofSeconds(20)));
        interruptedTransactionDoesNotCommit(Thread.ofPlatform());
        interruptedTransactionDoesNotCommit(Thread.ofVirtual());
        callbackKeepsTheOrder();
        asyncRunRetries();
        asyncRunReportsTheFunctionsError();
        cancelledRunRollsBack();
        interruptEndsARun();
        expiriesAreRoundedUp();
        lockLastsAsLongAsItsBlock();
        virtualThreadsWaitWithoutACarrier();
        stoppedScanLosesNothing();
        stoppedWatchLosesNothing();
    }

    private static byte[] key(String name) {
        return ("idiom/" + name).getBytes(StandardCharsets.UTF_8);
    }

    private static boolean exists(String name) throws FerriteException {
        return db.snapshot().get(key(name)) != null;
    }

    private static void check(boolean condition, String expectation) {
        if (!condition) {
            throw new AssertionError("expected: " + expectation);
        }
    }

    /** Returns the kind of error with which a transaction fails, or null. */
    private static Kind failureOf(Database.Work<?, ?> work) throws Exception {
        try {
            db.run(PESSIMISTIC, work);
            return null;
        } catch (FerriteException error) {
            return error.kind();
        }
    }

    /** More threads wait than there are carriers, and the one that they wait for must still run. */
    private static void virtualThreadsWaitWithoutACarrier() throws Exception {
        List<Future<?>> waiters = new ArrayList<>();
        try (ExecutorService threads = Executors.newVirtualThreadPerTaskExecutor(); Txn holder = db.begin(PESSIMISTIC)) {
            holder.lockKeys(List.of(key("carriers")));
            for (int count = 0; count < 4 * Runtime.getRuntime().availableProcessors(); count++) {
                waiters.add(threads.submit(() -> db.run(PESSIMISTIC, txn -> txn.getForUpdate(key("carriers")))));
            }
            Thread.sleep(300);
            threads.submit(holder::commit).get(10, TimeUnit.SECONDS);
        }
        check(waiters.stream().allMatch(waiter -> waiter.state() == Future.State.SUCCESS), "all waiters get the lock");
    }

    private static void lockLastsAsLongAsItsBlock() throws Exception {
        LeaseOptions options = LeaseOptions.ttl(Duration.ofMinutes(10));
        CompletableFuture<Lease> abandoned;
        try (Lease lease = db.lock(key("lock"), options)) {
            abandoned = db.lockAsync(key("lock"), options);
            abandoned.thenCompose(Lease::releaseAsync).cancel(false);
            CompletableFuture<Lease> waiter = db.lockAsync(key("lock"), options).orTimeout(20, TimeUnit.MILLISECONDS);
            check(waiter.exceptionally(error -> null).get() == null, "a second caller waits");
            Thread.currentThread().interrupt();
            check(lease.isHeld(), "an interrupt does not end the lease");
        }
        check(Thread.interrupted(), "the thread stays interrupted");
        check(abandoned.copy().exceptionally(error -> null).get() == null, "a lock whose only stage was cancelled is not kept");
        Kind kind = null;
        try (Lease lease = db.lock(key("lock"), options.waitAtMost(Duration.ofSeconds(20)))) {
            db.apply(List.of(lease.guard()), List.of(Mutation.delete(key("lock"))));
        } catch (FerriteException error) {
            kind = error.kind();
        }
        check(kind == Kind.LEASE_LOST, "closing reports the loss, not " + kind);
    }

    private static void interruptedTransactionDoesNotCommit(Thread.Builder threads) throws Exception {
        try (Txn holder = db.begin(PESSIMISTIC)) {
            holder.lockKeys(List.of(key("held")));
            CompletableFuture<Void> begun = new CompletableFuture<>();
            FutureTask<Kind> task = new FutureTask<>(() -> failureOf(txn -> {
                txn.put(key("interrupted"), key(""));
                begun.complete(null);
                try {
                    txn.put(key("held"), key(""));
                } catch (FerriteException error) {
                    check(error.kind() == Kind.CANCELLED && Thread.interrupted(), "the call is cancelled, and the flag stays set");
                }
                return null;
            }));
            Thread thread = threads.start(task);
            begun.get();
            Thread.sleep(100);
            thread.interrupt();
            check(task.get(10, TimeUnit.SECONDS) == Kind.ABORTED, "a swallowed interrupt fails the commit");
        }
        Kind kind = failureOf(txn -> {
            txn.put(key("interrupted"), key(""));
            Thread.currentThread().interrupt();
            return null;
        });
        check(Thread.interrupted() && kind == Kind.CANCELLED && !exists("interrupted"), "an interrupted thread does not commit");
    }

    /** The completion thread batches reads, but not writes. */
    private static void callbackKeepsTheOrder() throws Exception {
        try (Txn holder = db.begin(PESSIMISTIC); Txn txn = db.begin(PESSIMISTIC)) {
            holder.lockKeys(List.of(key("gate")));
            CompletableFuture<byte[]> read = txn.putAsync(key("gate"), key("")).thenCompose(done -> {
                CompletableFuture<byte[]> earlier = txn.getAsync(key("gate"));
                txn.deleteAsync(key("gate"));
                return earlier;
            });
            holder.rollback();
            check(read.get() != null, "a write does not overtake a read");
        }
    }

    /** The third attempt locks the key in advance. Retries run on the completion thread. */
    private static void asyncRunRetries() throws Exception {
        byte[] key = key("counter");
        AtomicInteger calls = new AtomicInteger();
        CompletableFuture<String> run = db.runAsync(Options.none().lockAfter(2), txn -> txn.getAsync(key).thenCompose(old -> {
            List<Mutation> rival = calls.incrementAndGet() <= 2 ? List.of(Mutation.add(key, 1)) : List.of();
            String seen = old == null ? "" : new String(old, StandardCharsets.UTF_8);
            return db.applyAsync(List.of(), rival).thenCompose(applied -> txn.deleteAsync(key)).thenApply(done -> seen);
        }));
        check(run.get().equals("2") && calls.get() == 3 && !exists("counter"), "the last attempt commits, and gives the result");
    }

    private static void asyncRunReportsTheFunctionsError() throws Exception {
        Exception own = new Exception("the function failed");
        Database.Work<CompletableFuture<Void>, Exception> throwing = txn -> {
            txn.putAsync(key("failed"), key(""));
            throw own;
        };
        Database.Work<CompletableFuture<Void>, Exception> failing =
                txn -> txn.putAsync(key("failed"), key("")).thenCompose(done -> CompletableFuture.failedFuture(own));
        check(causeOf(db.runAsync(throwing)) == own && causeOf(db.runAsync(failing)) == own, "the exception is passed on");
        check(!exists("failed"), "a failed function is rolled back");
        Throwable invalid = causeOf(db.runAsync(Options.none().lockAfter(-1), failing));
        check(invalid instanceof FerriteException error && error.kind() == Kind.CONFIGURATION, "options are validated");
    }

    private static Throwable causeOf(CompletableFuture<?> future) throws InterruptedException {
        try {
            future.get();
            return null;
        } catch (ExecutionException error) {
            return error.getCause();
        }
    }

    private static void cancelledRunRollsBack() throws Exception {
        CompletableFuture<Void> locked = new CompletableFuture<>();
        CompletableFuture<Void> gate = new CompletableFuture<>();
        byte[] key = key("cancelled");
        CompletableFuture<Void> run = db.runAsync(PESSIMISTIC, txn -> txn.putAsync(key, key("")).thenCompose(done -> {
            locked.complete(null);
            return gate;
        }));
        locked.get(20, TimeUnit.SECONDS);
        run.cancel(true);
        db.run(PESSIMISTIC, txn -> txn.getForUpdate(key));
        gate.complete(null);
        check(!exists("cancelled"), "a cancelled run releases its locks, and does not commit");
    }

    /** The function's timeout would be retried, but the interrupt takes precedence, whether it is thrown or only flagged. */
    private static void interruptEndsARun() throws Exception {
        try (Txn holder = db.begin(PESSIMISTIC); Database hasty = db.withDeadline(Duration.ofMillis(100))) {
            holder.lockKeys(List.of(key("busy")));
            for (Exception own : List.of(new InterruptedException(), new Exception())) {
                boolean isFlagged = !(own instanceof InterruptedException);
                AtomicInteger calls = new AtomicInteger();
                Exception thrown = null;
                try {
                    hasty.run(PESSIMISTIC, txn -> {
                        calls.incrementAndGet();
                        check(causeOf(txn.putAsync(key("busy"), key(""))) != null, "the lock wait times out");
                        if (isFlagged) {
                            Thread.currentThread().interrupt();
                        }
                        throw own;
                    });
                } catch (Exception error) {
                    thrown = error;
                }
                check(Thread.interrupted() == isFlagged && thrown == own && calls.get() == 1, "the run is not retried");
            }
        }
    }

    private static void expiriesAreRoundedUp() throws Exception {
        Instant second = Instant.ofEpochSecond(Instant.now().getEpochSecond() + 3600);
        try (Txn txn = db.begin(Options.none())) {
            txn.put(key("expiring"), key(""), Duration.ofNanos(1));
            txn.putUntil(key("expiring"), key(""), second.minusNanos(1));
            check(second.equals(txn.getEntry(key("expiring")).expiresAt()), "an expiry is rounded up to a millisecond");
            txn.putUntil(key("expiring"), key(""), null);
            check(txn.getEntry(key("expiring")).expiresAt() == null, "null means never");
            for (Duration ttl : List.of(Duration.ZERO, Duration.ofSeconds(-1), Duration.ofSeconds(Long.MAX_VALUE))) {
                Throwable cause = causeOf(txn.putAsync(key("expiring"), key(""), ttl));
                check(cause instanceof FerriteException error && error.kind() == Kind.REFUSED, ttl + " is rejected");
            }
        }
    }

    /** Stops waiting for a read in one of several ways. Returns its result if that came first, or else null. */
    private static <T> T stop(CompletableFuture<T> read, int attempt) throws InterruptedException {
        long micros = 100L * attempt;
        try {
            switch (attempt % WAYS_TO_STOP) {
                case 0:
                    return read.orTimeout(micros, TimeUnit.MICROSECONDS).get();
                case 1:
                    return read.completeOnTimeout(null, micros, TimeUnit.MICROSECONDS).get();
                case 2:
                    return read.get(micros, TimeUnit.MICROSECONDS);
                default:
                    return read.cancel(true) ? null : read.get();
            }
        } catch (ExecutionException | TimeoutException stopped) {
            // Let the data arrive before the next read.
            Thread.sleep(20);
            return null;
        }
    }

    private static void stoppedScanLosesNothing() throws Exception {
        List<Pair> pairs = new ArrayList<>();
        for (int number = 0; number < 10; number++) {
            pairs.add(new Pair(key("scan/" + number), key("")));
        }
        db.apply(List.of(), pairs.stream().map(pair -> Mutation.put(pair.key(), pair.value())).toList());
        for (int attempt = 0; attempt < 5 * WAYS_TO_STOP; attempt++) {
            try (Scan scan = db.snapshot().scan(ScanOptions.prefix(key("scan/")))) {
                List<Pair> first = stop(scan.nextPage(3), attempt);
                List<Pair> found = first == null ? new ArrayList<>() : new ArrayList<>(first);
                if (attempt % 3 == 0) {
                    found.addAll(scan.nextPage(2).get());
                }
                scan.forEachRemaining(found::add);
                check(names(found).equals(names(pairs)), "the scan delivers every pair once, but it delivered " + names(found));
            }
        }
    }

    private static List<String> names(List<Pair> pairs) {
        return pairs.stream().map(pair -> new String(pair.key(), StandardCharsets.UTF_8)).toList();
    }

    private static void stoppedWatchLosesNothing() throws Exception {
        try (Watch watch = db.watch(WatchOptions.key(key("watched")))) {
            for (int attempt = 0; attempt < WAYS_TO_STOP; attempt++) {
                ChangeBatch batch = stop(watch.nextAsync(), attempt);
                check(batch == null || batch.changes().isEmpty(), "nothing has changed yet");
                db.put(key("watched"), key(""));
                Thread.sleep(300);
                check(!watch.nextAsync().get(20, TimeUnit.SECONDS).changes().isEmpty(), "the watch delivers the change");
            }
        }
    }
}
