package io.ferrite.client;

import static io.ferrite.client.Conformance.LEASES;
import static io.ferrite.client.Conformance.bytes;
import static io.ferrite.client.Conformance.list;
import static java.util.concurrent.CompletableFuture.completedFuture;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;

/** The conformance runner of {@link Database}. An instance is one operation. */
public record Open(String verb, Map<String, String> line) {
    private static final Map<String, AutoCloseable> HANDLES = new ConcurrentHashMap<>();

    public static void main(String[] args) throws Exception {
        Conformance.listen((operation, line) -> new Open(operation.substring(operation.indexOf('.') + 1), line).operate());
    }

    private CompletableFuture<?> operate() throws Exception {
        String name = line.getOrDefault("on", "");
        AutoCloseable on = HANDLES.get(name);
        return switch (verb) {
            case "connect" -> Database.openAsync(line.get("endpoints"), Conformance.options(line.get("options"))).thenCompose(this::keep);
            case "drop", "close" -> {
                on.close();
                yield completedFuture(null);
            }
            case "is_held" -> completedFuture(LEASES.get(name).isHeld());
            case "lost" -> LEASES.get(name).lost();
            case "release" -> LEASES.get(name).releaseAsync();
            case "next" -> ((Watch) on).nextAsync();
            case "get" -> ((View) on).getAsync(key("key"));
            case "get_entry" -> ((View) on).getEntryAsync(key("key")).thenApply(Conformance::entryText);
            case "expiry" -> ((View) on).getEntryAsync(key("key")).thenApply(entry -> Conformance.millis(entry.expiresAt()));
            case "stale_time" -> ((StaleView) on).staleTimeAsync().thenApply(Conformance::millis);
            case "batch_get" -> getMany((View) on);
            case "scan" -> blocking(() -> ((View) on).scan(scanOptions()).toList());
            case "put" -> put((WritableView) on, key("key"), bytes(line.get("value")));
            case "put_keeping_ttl" -> ((WritableView) on).putKeepingTtlAsync(key("key"), bytes(line.get("value")));
            case "delete" -> ((WritableView) on).deleteAsync(key("key"));
            default -> on instanceof Txn txn ? onTxn(txn) : onDatabase((Database) on);
        };
    }

    private CompletableFuture<?> onDatabase(Database db) throws FerriteException {
        return switch (verb) {
            case "with_deadline" -> keep(db.withDeadline(Duration.ofMillis(number("deadline_ms"))));
            case "begin" -> keep(db.begin(txnOptions()));
            case "snapshot" -> keep(number("ts") == TxnClient.LATEST ? db : db.snapshot(number("ts")));
            case "stale_snapshot" -> keep(db.staleSnapshot(key("prefix")));
            case "timestamp" -> db.timestampAsync();
            case "run" -> blocking(() -> increment(db, key("key")));
            case "apply" -> {
                Stream<Check> guards = list(line.get("lease")).map(name -> LEASES.get(name).guard());
                List<Check> checks = Stream.concat(list(line.get("checks")).map(Conformance::check), guards).toList();
                yield db.applyAsync(checks, list(line.get("mutations")).map(Conformance::mutation).toList());
            }
            case "outcome" -> db.outcomeAsync(line.getOrDefault("token", ""));
            case "holder" -> db.holderAsync(key("key"));
            case "lock" -> Conformance.lock(line, options -> db.lockAsync(key("key"), options));
            case "watch" -> db.watchAsync(Conformance.watchOptions(line, key("start"), key("end")))
                    .thenCompose(watch -> keep(watch).thenApply(kept -> watch.checkpoint()));
            default -> throw new IllegalArgumentException("a database has no " + verb);
        };
    }

    private CompletableFuture<?> onTxn(Txn txn) {
        return switch (verb) {
            case "get_for_update" -> txn.getForUpdateAsync(key("key"));
            case "batch_put" -> CompletableFuture.allOf(list(line.get("pairs")).map(pair -> pair.split(":", 2))
                    .map(pair -> txn.putAsync(bytes(pair[0]), bytes(pair[1]))).toArray(CompletableFuture<?>[]::new));
            case "delete_range" -> line.containsKey("prefix")
                    ? txn.deleteRangeAsync(key("prefix")) : txn.deleteRangeAsync(key("start"), key("end"));
            case "guard" -> txn.guardAsync(LEASES.get(line.get("lease")));
            case "savepoint" -> txn.savepointAsync();
            case "rollback_to" -> txn.rollbackToAsync(number("savepoint"));
            case "commit" -> txn.commitAsync();
            case "rollback" -> txn.rollbackAsync();
            default -> throw new IllegalArgumentException("a transaction has no " + verb);
        };
    }

    private CompletableFuture<Void> put(WritableView view, Object key, byte[] value) {
        if (line.containsKey("expires_at")) {
            return view.putUntilAsync(key, value, Instant.ofEpochMilli(number("expires_at") * (line.containsKey("exact") ? 1 : 1000)));
        }
        return line.containsKey("ttl_ms") ? view.putAsync(key, value, Duration.ofMillis(number("ttl_ms"))) : view.putAsync(key, value);
    }

    private CompletableFuture<List<Pair>> getMany(View view) {
        List<String> keys = list(line.get("keys")).toList();
        return view.getManyAsync(keys.stream().map(Conformance::bytes).toList()).thenApply(values -> keys.stream().distinct().sorted()
                .map(key -> new Pair(bytes(key), values.get(keys.indexOf(key)))).filter(pair -> pair.value() != null).toList());
    }

    /** Increments a counter with {@code run}. */
    private String increment(Database db, Object key) throws FerriteException {
        AtomicInteger calls = new AtomicInteger();
        try {
            String result = db.run(txnOptions(), txn -> {
                calls.incrementAndGet();
                byte[] old = txn.getForUpdate(key);
                if (calls.get() <= number("conflicts")) {
                    db.apply(List.of(), List.of(Mutation.add(key, 100)));
                }
                String value = Long.toString(old == null ? 1 : Long.parseLong(new String(old, StandardCharsets.UTF_8)) + 1);
                txn.put(key, value);
                if ("fail".equals(line.get("then"))) {
                    throw new ArithmeticException();
                }
                if ("commit".equals(line.get("then"))) {
                    txn.commit();
                }
                return value;
            });
            return "number=" + calls + " value=" + Conformance.hex(result);
        } catch (ArithmeticException own) {
            return "number=" + calls;
        }
    }

    private ScanOptions scanOptions() {
        ScanOptions keys = line.containsKey("prefix") ? ScanOptions.prefix(key("prefix")) : ScanOptions.range(key("start"), key("end"));
        return new ScanOptions(keys.start(), keys.end(), number("limit"), flag("reverse"), flag("keys_only"));
    }

    private Options txnOptions() {
        return list(line.get("options")).anyMatch(option -> option.matches("pessimistic(=true)?")) ? Options.pessimistic() : Options.none();
    }

    private Object key(String name) {
        byte[] key = bytes(line.getOrDefault(name, ""));
        return flag("tuple") ? Arrays.asList(Tuple.unpack(key)) : key;
    }

    private long number(String name) {
        return Long.parseUnsignedLong(line.getOrDefault(name, "0"));
    }

    private boolean flag(String name) {
        return "true".equals(line.get(name));
    }

    private CompletableFuture<Void> keep(AutoCloseable handle) {
        HANDLES.put(line.get("as"), handle);
        return completedFuture(null);
    }

    private static CompletableFuture<?> blocking(Callable<?> call) {
        return CompletableFuture.supplyAsync(() -> {
            try {
                return call.call();
            } catch (Exception error) {
                throw new CompletionException(error);
            }
        }, Conformance.BLOCKING);
    }
}
