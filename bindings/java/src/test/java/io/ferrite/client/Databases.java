package io.ferrite.client;

import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.stream.Stream;

/**
 * Tests what the conformance cases of {@link Database} cannot express: Java's types, exceptions and futures. The argument is the
 * endpoint of an empty cluster.
 */
public record Databases(Database db) {
    private interface Mistake {
        void make(Txn txn) throws Exception;
    }

    public static void main(String[] args) throws Exception {
        try (Database db = Database.open(args[0], Options.none().deadline(Duration.ofSeconds(20)))) {
            Databases tests = new Databases(db);
            tests.textAndTuples();
            tests.instantsAreExact();
            tests.failedCheckThrows();
            tests.caughtWritesFailTheCommit();
            tests.unfinishedFunctionsCommitNothing();
            tests.joinedCallsAreNotInFlight();
            tests.everyConflictHasItsType();
        }
    }

    private void textAndTuples() throws Exception {
        db.put(List.of("user"), new byte[] {(byte) 0xff});
        thrown(IllegalArgumentException.class, () -> db.getText(List.of("user")));
        db.apply(List.of(), Stream.of(9, 10, 11).map(id -> Mutation.put(List.of("user", id), "\u00e9")).toList());
        equal("\u00e9", db.getText(Tuple.pack("user", 9L)));
        db.put("\ud83d\ude00", "\ud83d\ude00");
        equal("\ud83d\ude00", db.getText("\ud83d\ude00"));
        equal(Arrays.asList(null, "\u00e9"), db.getMany(List.of("absent", List.of("user", 9))).stream().map(Codec::text).toList());
        ScanOptions users = ScanOptions.prefix(List.of("user"));
        equal(List.of(9L, 10L, 11L), ids(users));
        equal(List.of(11L, 10L), ids(users.from(List.of("user", 10)).before(List.of("z")).reversed()));
        equal(List.of(9L), ids(users.from(List.of("a")).before(List.of("user", 10))));
        equal(List.of(), ids(users.from(List.of("z"))));
        equal(List.of(), ids(users.before(List.of("a"))));
        try (Watch watch = db.watch(WatchOptions.prefix(List.of("user")).withSnapshot()); Lease lock = db.lock(List.of("lock"))) {
            equal(List.of("user", 9L), watch.next().changes().get(0).keyTuple());
            equal(3L, db.run(txn -> {
                txn.guard(lock);
                return txn.deleteRange(List.of("user"));
            }));
        }
    }

    private void instantsAreExact() throws Exception {
        Instant time = Instant.parse("2100-01-01T00:00:00.123Z");
        db.putUntil("time/1", "", time);
        db.apply(List.of(), List.of(Mutation.put("time/2", "").until(time)));
        equal(List.of(time, time), List.of(db.getEntry("time/1").expiresAt(), db.getEntry("time/2").expiresAt()));
    }

    private void failedCheckThrows() throws Exception {
        db.put("taken", "ada");
        List<Check> checks = List.of(Check.absent("free"), Check.absent("taken"));
        CheckFailedException error = thrown(CheckFailedException.class, () -> db.apply(checks, List.of(Mutation.put("free", ""))));
        equal(List.of(1, "ada"), List.of(error.index(), error.current().text()));
        thrown(IllegalArgumentException.class, () -> ScanOptions.prefix("").withLimit(-1));
    }

    private void caughtWritesFailTheCommit() throws Exception {
        List<Mistake> mistakes = List.of(
                txn -> txn.put("a", 1),
                txn -> txn.put("a\ud800", ""),
                txn -> txn.put("a", "\udc00\ud800"),
                txn -> txn.put("a", "", null),
                txn -> txn.put("a", "", Duration.ZERO),
                txn -> txn.putAsync("a", "", Duration.ofDays(-1)).join(),
                txn -> txn.putUntil("a", "", Instant.MIN),
                txn -> txn.deleteAsync(List.of(new Object())),
                txn -> txn.deleteRange("a", null),
                txn -> txn.guard(null),
                txn -> txn.insert("a", 1),
                txn -> txn.lockKeys(List.of(1)),
                txn -> txn.getManyForUpdate(List.of(1)),
                txn -> txn.putMany(Map.of("a", 1)),
                txn -> {
                    Thread.currentThread().interrupt();
                    txn.delete("a");
                });
        for (Mistake mistake : mistakes) {
            List<?> key = List.of("mistake", mistakes.indexOf(mistake));
            equal(Kind.ABORTED, thrown(FerriteException.class, () -> write(key, mistake, false)).kind());
            equal(null, db.getText(key));
            write(key, mistake, true);
            equal("written", db.getText(key));
        }
    }

    private Object write(Object key, Mistake mistake, boolean isUndone) throws FerriteException {
        return db.run(txn -> {
            txn.put(key, "written");
            long savepoint = txn.savepoint();
            thrown(Exception.class, () -> {
                mistake.make(txn);
                return key;
            });
            Thread.interrupted();
            if (isUndone) {
                txn.rollbackTo(savepoint);
            }
            return key;
        });
    }

    private void unfinishedFunctionsCommitNothing() throws Exception {
        thrown(IllegalArgumentException.class, () -> db.run(txn -> txn.putAsync("unfinished", "")));
        thrown(IllegalArgumentException.class, () -> db.run(txn -> txn.scan("a")));
        thrown(IOException.class, () -> db.run(txn -> {
            txn.put("unfinished", "");
            throw new IOException();
        }));

        // While the completion thread is busy, a read can end in the library without reaching the program.
        CompletableFuture<Void> busy = new CompletableFuture<>();
        CompletableFuture<Void> done = new CompletableFuture<>();
        try (Lease lock = db.lock("trigger")) {
            lock.lost().thenRun(() -> {
                busy.complete(null);
                done.join();
            });
        }
        busy.join();
        equal(Kind.ABORTED, thrown(FerriteException.class, () -> db.run(txn -> {
            txn.getAsync("a").thenCompose(value -> txn.putAsync("unfinished/2", ""));
            txn.put("unfinished", "");
            return null;
        })).kind());
        done.complete(null);
        equal(List.of(), db.scan("unfinished").toList());
    }

    private void joinedCallsAreNotInFlight() throws Exception {
        db.put("log", "");
        for (int round = 0; round < 20; round++) {
            db.run(txn -> append(txn).join());
            db.runAsync(Databases::append).join();
        }
        equal(40, db.getText("log").length());
    }

    private static CompletableFuture<Void> append(Txn txn) {
        return txn.getTextAsync("log").thenCompose(log -> txn.putAsync("log", log + "x"));
    }

    private void everyConflictHasItsType() throws Exception {
        List<Txn> txns = new ArrayList<>();
        for (int id = 0; id < 12; id++) {
            Txn txn = db.begin();
            txn.put(List.of("seat", id), txn.scan(List.of("seat")).toList().toString());
            txns.add(txn);
        }
        int committed = 0;
        for (var commit : txns.stream().map(Txn::commitAsync).toList()) {
            try {
                commit.join();
                equal(1, ++committed);
            } catch (CompletionException error) {
                equal(Kind.CONFLICT, ((ConflictException) error.getCause()).kind());
            }
        }
        equal(committed, db.scan(List.of("seat")).toList().size());
    }

    private List<Object> ids(ScanOptions options) throws FerriteException {
        return db.scan(options).toList().stream().map(pair -> pair.keyTuple().get(1)).toList();
    }

    private static void equal(Object expected, Object found) {
        if (!Objects.equals(expected, found)) {
            throw new AssertionError("expected " + expected + ", but found " + found);
        }
    }

    private static <E extends Exception> E thrown(Class<E> type, Callable<?> call) {
        try {
            throw new AssertionError("expected " + type + ", but the call returned " + call.call());
        } catch (Exception error) {
            if (!type.isInstance(error)) {
                throw new AssertionError("expected " + type, error);
            }
            return type.cast(error);
        }
    }
}
