package io.ferrite.client;

import static io.ferrite.client.Protocol.LEASES;
import static io.ferrite.client.Protocol.bytes;
import static io.ferrite.client.Protocol.list;
import static java.util.concurrent.CompletableFuture.completedFuture;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.TreeMap;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;

/** The conformance runner. An instance is one operation. */
public record Conformance(String verb, Map<String, String> line) {
    private static final Map<String, AutoCloseable> HANDLES = new ConcurrentHashMap<>();

    public static void main(String[] args) throws Exception {
        Protocol.listen((operation, line) -> {
            String verb = operation.equals("raw.connect") ? "raw_connect" : operation.substring(operation.indexOf('.') + 1);
            return new Conformance(verb, line).operate();
        });
    }

    private CompletableFuture<?> operate() throws Exception {
        String name = line.getOrDefault("on", "");
        AutoCloseable on = HANDLES.get(name);
        if (on instanceof RawClient raw && !verb.matches("drop|close")) {
            return onRaw(raw);
        }
        return switch (verb) {
            case "raw_connect" -> RawClient.connectAsync(line.get("endpoints"), options()).thenCompose(this::keep);
            case "connect" -> Database.openAsync(line.get("endpoints"), options()).thenCompose(this::keep);
            case "drop", "close" -> {
                on.close();
                yield completedFuture(null);
            }
            case "is_held" -> completedFuture(LEASES.get(name).isHeld());
            case "lost" -> LEASES.get(name).lost();
            case "release" -> LEASES.get(name).releaseAsync();
            case "next" -> ((Watch) on).nextAsync();
            case "get" -> ((View) on).getAsync(key("key"));
            case "get_entry" -> ((View) on).getEntryAsync(key("key")).thenApply(Protocol::entryText);
            case "expiry" -> ((View) on).getEntryAsync(key("key")).thenApply(entry -> Protocol.millis(entry.expiresAt()));
            case "stale_time" -> ((StaleView) on).staleTimeAsync().thenApply(Protocol::millis);
            case "batch_get" -> ((View) on).getManyAsync(keys()).thenApply(this::pairsOf);
            case "batch_get_entries" -> ((Snapshot) on).getEntriesAsync(keys()).thenApply(found -> Protocol.entriesText(sorted(found)));
            case "scan_entries" -> blocking(() -> Protocol.entriesText(((Snapshot) on).scanEntries(scanOptions()).toList()));
            case "scan" -> blocking(() -> drain(((View) on).scan(scanOptions())));
            case "put" -> put((WritableView) on, key("key"), bytes(line.get("value")));
            case "put_keeping_ttl" -> ((WritableView) on).putKeepingTtlAsync(key("key"), bytes(line.get("value")));
            case "delete" -> ((WritableView) on).deleteAsync(key("key"));
            default -> on instanceof Txn txn ? onTxn(txn) : onDatabase((Database) on);
        };
    }

    private CompletableFuture<?> onRaw(RawClient raw) throws FerriteException {
        byte[] key = bytes(line.get("key"));
        byte[] value = bytes(line.get("value"));
        byte[] start = bytes(line.get("start"));
        byte[] end = bytes(line.get("end"));
        Duration ttl = line.containsKey("ttl_ms") ? Duration.ofMillis(number("ttl_ms")) : null;
        return switch (verb) {
            case "get" -> raw.getAsync(key);
            case "batch_get" -> raw.batchGetAsync(keys());
            case "scan" -> blocking(() -> drain(raw.scan(scanOptions())));
            case "put" -> ttl == null ? raw.putAsync(key, value) : raw.putAsync(key, value, ttl);
            case "delete" -> raw.deleteAsync(key);
            case "batch_put" -> ttl == null ? raw.batchPutAsync(pairs()) : raw.batchPutAsync(pairs(), ttl);
            case "batch_delete" -> raw.batchDeleteAsync(keys());
            case "delete_range" -> raw.deleteRangeAsync(start, end);
            case "checksum" -> raw.checksumAsync(start, end);
            case "compare_and_swap" -> raw.compareAndSwapAsync(key, bytes(line.get("expected")), bytes(line.get("new")));
            case "with_deadline" -> keep(raw.withDeadline(Duration.ofMillis(number("deadline_ms"))));
            case "with_replica_reads" -> keep(raw.withReplicaReads());
            case "metrics" -> completedFuture(raw.metrics().getBytes(StandardCharsets.UTF_8));
            case "watch" -> raw.watchAsync(Protocol.watchOptions(line, start, end)).thenCompose(this::keepWatch);
            case "ttl" -> raw.ttlAsync(key).thenApply(left -> "ttl="
                    + (left.isEmpty() ? "missing" : left.getAsLong() == RawClient.FOREVER ? "forever" : left.getAsLong()));
            default -> throw new IllegalArgumentException("a raw client has no " + verb);
        };
    }

    private CompletableFuture<?> onDatabase(Database db) throws FerriteException {
        return switch (verb) {
            case "with_deadline" -> keep(db.withDeadline(Duration.ofMillis(number("deadline_ms"))));
            case "begin" -> keep(db.begin(options()));
            case "snapshot" -> keep(db.snapshot(number("ts"), ReadFrom.valueOf(line.getOrDefault("read_from", "leader").toUpperCase())));
            case "metrics" -> completedFuture(db.metrics().getBytes(StandardCharsets.UTF_8));
            case "stale_snapshot" -> keep(db.staleSnapshot(key("prefix")));
            case "timestamp" -> db.timestampAsync();
            case "run" -> blocking(() -> increment(db, key("key")));
            case "apply", "try_apply" -> {
                Stream<Check> guards = list(line.get("lease")).map(name -> LEASES.get(name).guard());
                List<Check> checks = Stream.concat(list(line.get("checks")).map(Protocol::check), guards).toList();
                List<Mutation> mutations = list(line.get("mutations")).map(Protocol::mutation).toList();
                yield verb.equals("apply") ? db.applyAsync(checks, mutations) : db.tryApplyAsync(checks, mutations);
            }
            case "outcome" -> db.outcomeAsync(line.getOrDefault("token", ""));
            case "holder" -> db.holderAsync(key("key"));
            case "lock" -> Protocol.lock(line, options -> db.lockAsync(key("key"), options));
            case "watch" -> db.watchAsync(Protocol.watchOptions(line, key("start"), key("end"))).thenCompose(this::keepWatch);
            default -> throw new IllegalArgumentException("a database has no " + verb);
        };
    }

    private CompletableFuture<?> onTxn(Txn txn) {
        return switch (verb) {
            case "get_for_update" -> txn.getForUpdateAsync(key("key"));
            case "batch_get_for_update" -> txn.getManyForUpdateAsync(keys()).thenApply(this::pairsOf);
            case "batch_put" -> txn.putManyAsync(pairs().stream()
                    .collect(Collectors.toMap(Pair::key, Pair::value, (_, last) -> last, LinkedHashMap::new)));
            case "insert" -> txn.insertAsync(key("key"), bytes(line.get("value")));
            case "lock_keys" -> txn.lockKeysAsync(keys());
            case "start_ts" -> txn.startTsAsync();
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
            return view.putUntilAsync(key, value, Instant.ofEpochMilli(number("expires_at")));
        }
        return line.containsKey("ttl_ms") ? view.putAsync(key, value, Duration.ofMillis(number("ttl_ms"))) : view.putAsync(key, value);
    }

    /** Returns the pairs of the operation's keys that have one of {@code values}. */
    private List<Pair> pairsOf(List<byte[]> values) {
        List<byte[]> keys = keys();
        return sorted(IntStream.range(0, keys.size()).filter(at -> values.get(at) != null)
                .mapToObj(at -> new Pair(keys.get(at), values.get(at))).toList());
    }

    /** Returns the items in key order, without nulls and duplicates. */
    private static <T extends KeyValue> List<T> sorted(List<T> items) {
        Map<byte[], T> found = new TreeMap<>(Arrays::compareUnsigned);
        items.stream().filter(Objects::nonNull).forEach(item -> found.put(item.key(), item));
        return List.copyOf(found.values());
    }

    private List<Pair> drain(Scan scan) {
        try (scan) {
            List<Pair> found = new ArrayList<>();
            while ((number("stop") == 0 || found.size() < number("stop")) && scan.hasNext()) {
                found.add(scan.next());
            }
            return found;
        }
    }

    /** Increments a counter with {@code run}. */
    private String increment(Database db, Object key) throws FerriteException {
        AtomicInteger calls = new AtomicInteger();
        try {
            String result = db.run(options(), txn -> {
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
                if ("run".equals(line.get("then"))) {
                    db.run(_ -> value);
                }
                return value;
            });
            return "number=" + calls + " value=" + Protocol.hex(result);
        } catch (ArithmeticException own) {
            return "number=" + calls;
        }
    }

    private ScanOptions scanOptions() {
        ScanOptions keys = line.containsKey("prefix") ? ScanOptions.prefix(key("prefix")) : ScanOptions.range(key("start"), key("end"));
        long limit = line.containsKey("limit") ? number("limit") : keys.limit();
        return new ScanOptions(keys.start(), keys.end(), limit, flag("reverse"), flag("keys_only"));
    }

    private Options options() {
        return Protocol.options(line.get("options"));
    }

    private List<byte[]> keys() {
        return list(line.get("keys")).map(Protocol::bytes).toList();
    }

    private List<Pair> pairs() {
        return list(line.get("pairs")).map(pair -> pair.split(":", 2)).map(pair -> new Pair(bytes(pair[0]), bytes(pair[1]))).toList();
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

    private CompletableFuture<String> keepWatch(Watch watch) {
        return keep(watch).thenApply(_ -> Protocol.checkpointText(watch.checkpoint(), watch.checkpointTs()));
    }

    /** Uses a virtual thread. The other tests block on platform threads. */
    private static CompletableFuture<?> blocking(Callable<?> call) {
        return CompletableFuture.supplyAsync(() -> {
            try {
                return call.call();
            } catch (Exception error) {
                throw new CompletionException(error);
            }
        }, Thread::startVirtualThread);
    }
}
