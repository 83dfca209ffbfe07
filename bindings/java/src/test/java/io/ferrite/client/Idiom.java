package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** Tests behavior that is specific to Java: futures, timeouts and interrupts. The argument is the endpoint of a cluster. */
public final class Idiom {
    private static final Options PESSIMISTIC = Options.pessimistic();
    private static final int WAYS_TO_STOP = 4;
    private static TxnClient txns;

    private Idiom() {}

    public static void main(String[] args) throws Exception {
        txns = TxnClient.connect(args[0], Options.none().deadline(Duration.ofSeconds(20)));
        returnedFutureIsAwaited();
        rejectionMustBeSeen();
        interruptedTransactionDoesNotCommit();
        callbackKeepsTheOrder();
        stoppedScanLosesNothing();
        stoppedWatchLosesNothing();
    }

    private static byte[] key(String name) {
        return ("idiom/" + name).getBytes(StandardCharsets.UTF_8);
    }

    private static boolean exists(String name) throws FerriteException {
        return txns.snapshot().get(key(name)) != null;
    }

    private static void check(boolean condition, String expectation) {
        if (!condition) {
            throw new AssertionError("expected: " + expectation);
        }
    }

    /** Returns the kind of error with which a transaction fails, or null. */
    private static Kind failureOf(TxnClient.Work<?> work) throws Exception {
        try {
            txns.transaction(PESSIMISTIC, work);
            return null;
        } catch (FerriteException error) {
            return error.kind();
        }
    }

    private static void returnedFutureIsAwaited() throws Exception {
        txns.transaction(PESSIMISTIC, txn -> txn.putAsync(key("first"), key("")).thenCompose(done -> txn.putAsync(key("second"), key(""))));
        check(exists("first") && exists("second"), "both writes of a chain are committed");
        Kind kind = failureOf(txn -> txn.putAsync(key("half"), key("")).thenCompose(done -> txn.insertAsync(key("first"), key(""))));
        check(kind == Kind.EXISTS && !exists("half"), "a failed chain is rolled back");
    }

    private static void rejectionMustBeSeen() throws Exception {
        Kind kind = failureOf(txn -> {
            txn.insertAsync(key("first"), key("")).whenComplete((done, error) -> {});
            // This waits for the insert, so the commit starts after the rejection.
            txn.put(key("ignored"), key(""));
            return null;
        });
        check(kind == Kind.EXISTS && !exists("ignored"), "an ignored rejection fails the commit");
        txns.transaction(PESSIMISTIC, txn -> {
            txn.put(key("handled"), key(""));
            return txn.insertAsync(key("first"), key("")).thenApply(done -> true).exceptionally(error -> false);
        });
        check(exists("handled"), "a handled rejection does not fail the commit");
    }

    private static void interruptedTransactionDoesNotCommit() throws Exception {
        try (Transaction holder = txns.begin(PESSIMISTIC)) {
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
            Thread thread = new Thread(task);
            thread.start();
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
        try (Transaction holder = txns.begin(PESSIMISTIC); Transaction txn = txns.begin(PESSIMISTIC)) {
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
        txns.transaction(Options.none(), txn -> txn.batchPutAsync(pairs));
        for (int attempt = 0; attempt < 5 * WAYS_TO_STOP; attempt++) {
            try (Scan scan = txns.snapshot().scan(ScanOptions.prefix(key("scan/")))) {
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
        try (Watch watch = txns.watch(WatchOptions.key(key("watched")))) {
            for (int attempt = 0; attempt < WAYS_TO_STOP; attempt++) {
                ChangeBatch batch = stop(watch.nextAsync(), attempt);
                check(batch == null || batch.changes().isEmpty(), "nothing has changed yet");
                txns.transaction(Options.none(), txn -> txn.putAsync(key("watched"), key("")));
                Thread.sleep(300);
                check(!watch.nextAsync().get(20, TimeUnit.SECONDS).changes().isEmpty(), "the watch delivers the change");
            }
        }
    }
}
