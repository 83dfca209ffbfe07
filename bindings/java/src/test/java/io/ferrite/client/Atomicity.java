package io.ferrite.client;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/** The Java program of the atomicity test; see bindings/conformance/src/atomicity/mod.rs. Each transaction has a thread. */
public final class Atomicity {
    private final Txn txn;
    private final List<String> outcomes = new ArrayList<>();
    /** The futures of {@code together} steps, by the number of the step. */
    private final Map<Integer, CompletableFuture<?>> unjoined = new HashMap<>();
    private long savepoint;

    private record Step(String idiom, String operation, byte[] key, byte[] value, long pause) {
        static Step parse(String text) {
            String[] parts = text.split(":");
            return new Step(parts[0], parts[1], parts[2].getBytes(StandardCharsets.UTF_8), parts[3].getBytes(StandardCharsets.UTF_8),
                    Long.parseLong(parts[4]));
        }
    }

    private Atomicity(Txn txn) {
        this.txn = txn;
    }

    public static void main(String[] args) throws Exception {
        Database db = Database.open(args[0], Options.none().with("keyspace", "DEFAULT").deadline(Duration.ofSeconds(60)));
        new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8)).lines()
                .forEach(request -> new Thread(() -> transact(db, request.split("[ =]"))).start());
    }

    private static void transact(Database db, String[] words) {
        Options options = Options.none().deadline(Duration.ofMillis(Long.parseLong(words[3])))
                .lockWait(Duration.ofMillis(Long.parseLong(words[5]))).with("pessimistic", words[7].equals("1"));
        try (Txn txn = db.begin(options)) {
            Atomicity script = new Atomicity(txn);
            for (String step : words[9].split(",")) {
                script.outcomes.add(script.perform(Step.parse(step)));
            }
            System.out.println(words[0] + " ok outcomes=" + String.join(",", script.outcomes));
        } catch (Exception error) {
            error.printStackTrace();
            System.exit(1);
        }
    }

    private String perform(Step step) throws Exception {
        if (step.idiom.equals("wait")) {
            String outcome = outcomeOf(() -> block(step));
            Thread.sleep(step.pause);
            return outcome;
        }
        if (step.idiom.equals("interrupt")) {
            FutureTask<String> task = new FutureTask<>(() -> outcomeOf(() -> block(step)));
            Thread thread = (step.pause % 2 == 0 ? Thread.ofVirtual() : Thread.ofPlatform()).unstarted(task);
            thread.start();
            Thread.sleep(step.pause);
            thread.interrupt();
            return task.get();
        }
        CompletableFuture<?> call = start(step);
        switch (step.idiom) {
            case "together":
                unjoined.put(outcomes.size(), call);
                return "-";
            case "timeout":
                return outcomeOf(call.orTimeout(step.pause, TimeUnit.MILLISECONDS)::get);
            case "cancel":
                Thread.sleep(step.pause);
                call.cancel(true);
                return outcomeOf(call::get);
            default:
                Thread.sleep(step.pause);
                return "-";
        }
    }

    private CompletableFuture<?> start(Step step) {
        return switch (step.operation) {
            case "put" -> txn.putAsync(step.key, step.value);
            case "insert" -> txn.insertAsync(step.key, step.value);
            case "lock" -> txn.getForUpdateAsync(step.key);
            default -> txn.commitAsync();
        };
    }

    private Void block(Step step) throws Exception {
        switch (step.operation) {
            case "put" -> txn.put(step.key, step.value);
            case "insert" -> txn.insert(step.key, step.value);
            case "lock" -> txn.getForUpdate(step.key);
            case "savepoint" -> savepoint = txn.savepoint();
            case "undo" -> txn.rollbackTo(savepoint);
            case "commit" -> txn.commit();
            default -> {
                for (Map.Entry<Integer, CompletableFuture<?>> earlier : unjoined.entrySet()) {
                    outcomes.set(earlier.getKey(), outcomeOf(earlier.getValue()::get));
                }
            }
        }
        return null;
    }

    private static String outcomeOf(Callable<?> call) throws Exception {
        try {
            call.call();
            return "ok";
        } catch (ExecutionException | FerriteException | CancellationException error) {
            Throwable cause = error instanceof ExecutionException ? error.getCause() : error;
            if (cause instanceof FerriteException failure) {
                return failure.kind().name().toLowerCase(Locale.ROOT);
            }
            if (cause instanceof CancellationException || cause instanceof TimeoutException) {
                return "cancelled";
            }
            throw error;
        }
    }
}
