import io.ferrite.client.Database;
import io.ferrite.client.FerriteException;
import io.ferrite.client.Kind;
import io.ferrite.client.Options;
import io.ferrite.client.Scan;
import io.ferrite.client.ScanOptions;
import io.ferrite.client.Snapshot;
import io.ferrite.client.Txn;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * A transactional task queue for many workers. Each task completes exactly once, even if a worker crashes.
 *
 * <pre>java -cp ferrite-client.jar TaskQueue.java [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--tasks N] [--workers N]</pre>
 *
 * Tasks are stored under {@code queue/todo/}. A worker locks one, and moves it to {@code queue/done/} in the transaction
 * that writes its result. No other worker can therefore complete it.
 */
public final class TaskQueue {
    private static final String TODO = "queue/todo/";
    private static final String DONE = "queue/done/";
    /** The lock protects a task. A serializable scan would conflict with every other worker. */
    private static final Options TAKING = Options.pessimistic().lockWait(Duration.ZERO).with("serializable", false);

    private static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private static String text(byte[] bytes) {
        return new String(bytes, StandardCharsets.UTF_8);
    }

    /** Selects the keys that start with a prefix. */
    private static ScanOptions under(String prefix) {
        return ScanOptions.prefix(bytes(prefix));
    }

    /** Adds all tasks in one transaction, and deletes those of an earlier run. */
    private static void add(Database db, int tasks) throws Exception {
        db.run(txn -> {
            for (ScanOptions old : List.of(under(TODO), under(DONE))) {
                txn.deleteRange(old.start(), old.end());
            }
            for (int task = 0; task < tasks; task++) {
                txn.put(String.format("%s%06d", TODO, task), Integer.toString(task));
            }
            return null;
        });
    }

    /** Runs the first task that no other worker has locked. Returns false if the queue is empty. */
    private static boolean takeOne(Txn txn, int worker) throws FerriteException {
        boolean isEmpty = true;
        try (Scan scan = txn.scan(under(TODO).withLimit(32))) {
            while (scan.hasNext()) {
                isEmpty = false;
                byte[] key = scan.next().key();
                byte[] task = lock(txn, key);
                if (task != null) {
                    long input = Long.parseLong(text(task));
                    txn.put(bytes(DONE + text(key).substring(TODO.length())), bytes(input * input + " by worker " + worker));
                    txn.delete(key);
                    return true;
                }
            }
        }
        return !isEmpty;
    }

    /** Locks and reads a task. Returns null if another worker has locked or completed it. */
    private static byte[] lock(Txn txn, byte[] key) throws FerriteException {
        long savepoint = txn.savepoint();
        try {
            return txn.getForUpdate(key);
        } catch (FerriteException error) {
            if (error.kind() != Kind.LOCKED) {
                throw error;
            }
            // A failed lock would fail the commit.
            txn.rollbackTo(savepoint);
            return null;
        }
    }

    private static Void work(Database db, int worker) throws Exception {
        boolean isLeft = true;
        while (isLeft) {
            isLeft = db.run(TAKING, txn -> takeOne(txn, worker));
        }
        return null;
    }

    public static void main(String[] args) throws Exception {
        Map<String, String> flags = flags(args, List.of("--pd", "--ca", "--cert", "--key", "--tasks", "--workers"));
        int tasks = Integer.parseInt(flags.getOrDefault("--tasks", "100"));
        int workers = Integer.parseInt(flags.getOrDefault("--workers", "8"));
        ExecutorService threads = Executors.newFixedThreadPool(workers);
        try (Database db = Database.open(flags.getOrDefault("--pd", "127.0.0.1:2379"), options(flags))) {
            add(db, tasks);
            List<Future<Void>> working = new ArrayList<>();
            for (int at = 0; at < workers; at++) {
                int worker = at;
                working.add(threads.submit(() -> work(db, worker)));
            }
            for (Future<Void> one : working) {
                one.get();
            }
            check(db, tasks);
        } finally {
            threads.shutdown();
        }
    }

    private static void check(Database db, int tasks) throws FerriteException {
        int done = 0;
        Set<String> by = new HashSet<>();
        try (Snapshot snapshot = db.snapshot();
                Scan results = snapshot.scan(under(DONE));
                Scan left = snapshot.scan(under(TODO))) {
            for (; results.hasNext(); done++) {
                String result = text(results.next().value());
                by.add(result.substring(result.lastIndexOf(' ')));
            }
            if (done != tasks || left.hasNext()) {
                throw new AssertionError(done + " done of " + tasks + (left.hasNext() ? ", and some are left" : ""));
            }
        }
        System.out.println(done + " tasks done once each, by " + by.size() + " workers");
    }

    private static Options options(Map<String, String> flags) {
        Options options = Options.none().deadline(Duration.ofSeconds(20));
        return flags.containsKey("--ca") ? options.tls(flags.get("--ca"), flags.get("--cert"), flags.get("--key")) : options;
    }

    private static Map<String, String> flags(String[] args, List<String> known) {
        Map<String, String> flags = new HashMap<>();
        for (int at = 0; at < args.length; at += 2) {
            if (!known.contains(args[at]) || at + 1 == args.length) {
                System.err.println(args[at] + ": wanted " + String.join(" VALUE, ", known) + " VALUE");
                System.exit(2);
            }
            flags.put(args[at], args[at + 1]);
        }
        return flags;
    }
}
