package io.ferrite.client;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.OptionalLong;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** The conformance runner. It reads operations from standard input; see bindings/conformance/src/protocol.rs. */
public final class Conformance {
    private static final HexFormat HEX = HexFormat.of();
    private static final Map<String, Held> HANDLES = new ConcurrentHashMap<>();
    static final Map<String, Lease> LEASES = new ConcurrentHashMap<>();
    private static final Map<String, CompletableFuture<?>> CALLS = new ConcurrentHashMap<>();
    static final ExecutorService BLOCKING = Executors.newCachedThreadPool(work -> {
        Thread thread = new Thread(work);
        thread.setDaemon(true);
        return thread;
    });

    private Conformance() {}

    interface Operator {
        CompletableFuture<?> operate(String operation, Map<String, String> line) throws Exception;
    }

    public static void main(String[] args) throws Exception {
        listen(Conformance::operate);
    }

    static void listen(Operator operator) throws Exception {
        BufferedReader lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        for (String text = lines.readLine(); text != null; text = lines.readLine()) {
            String[] words = text.split(" ");
            Map<String, String> line = new HashMap<>();
            for (int at = 2; at < words.length; at++) {
                int equals = words[at].indexOf('=');
                line.put(words[at].substring(0, equals), words[at].substring(equals + 1));
            }
            if (words[1].equals("cancel")) {
                CALLS.get(line.get("call")).cancel(true);
                say(words[0] + " ok");
                continue;
            }
            serve(operator, words[0], words[1], line);
        }
    }

    private static void say(String text) {
        synchronized (System.out) {
            System.out.println(text.stripTrailing());
            System.out.flush();
        }
    }

    private static void serve(Operator operator, String id, String operation, Map<String, String> line) {
        CompletableFuture<?> call;
        try {
            call = operator.operate(operation, line);
        } catch (Throwable error) {
            call = CompletableFuture.failedFuture(error);
        }
        CALLS.put(id, call);
        call.whenComplete((answer, error) -> {
            CALLS.remove(id);
            say(id + (error == null ? " ok " + told(answer) : " error " + told(error)));
        });
    }

    private static String told(Throwable error) {
        Throwable cause = error;
        while ((cause instanceof CompletionException || cause instanceof IllegalStateException) && cause.getCause() != null) {
            cause = cause.getCause();
        }
        if (cause instanceof CancellationException) {
            return "class=cancelled retryable=false";
        }
        if (cause instanceof FerriteException failure) {
            return "class=" + failure.kind().name().toLowerCase() + " retryable=" + failure.isRetryable() + " hint=" + hex(failure.hint())
                    + " message=" + hex(failure.getMessage()) + (failure.token() == null ? "" : " token=" + failure.token())
                    + (failure.reason() == null ? "" : " reason=" + failure.reason());
        }
        return "class=case retryable=false message=" + hex(cause.toString());
    }

    static String hex(String text) {
        return HEX.formatHex(bytesOf(text));
    }

    private static String told(Object answer) {
        if (answer instanceof byte[] value) {
            return "value=" + HEX.formatHex(value);
        }
        if (answer instanceof List<?> pairs) {
            return "pairs=" + pairs.stream().map(pair -> (Pair) pair)
                    .map(pair -> HEX.formatHex(pair.key()) + ":" + HEX.formatHex(pair.value())).collect(Collectors.joining(","));
        }
        if (answer instanceof ChangeBatch batch) {
            return "number=" + batch.checkpoint() + " snapshot=" + batch.snapshot() + " changes="
                    + batch.changes().stream().map(change -> describe(change) + ":" + batch.valueTs(change))
                            .collect(Collectors.joining(","));
        }
        if (answer instanceof Applied.Committed committed) {
            return "number=" + committed.commitTs() + " counters="
                    + committed.counters().stream().map(Object::toString).collect(Collectors.joining(","));
        }
        if (answer instanceof Applied.CheckFailed failed) {
            return "failed=" + failed.index() + " " + entryText(failed.current());
        }
        if (answer instanceof Outcome outcome) {
            return "outcome=" + outcome.state().name().toLowerCase(Locale.ROOT)
                    + (outcome.state() == Outcome.State.COMMITTED ? " number=" + outcome.commitTs() : "");
        }
        if (answer instanceof Swap swap) {
            return "swapped=" + swap.done() + (swap.previous() == null ? "" : " value=" + HEX.formatHex(swap.previous()));
        }
        if (answer instanceof Checksum sum) {
            return "number=" + sum.pairs();
        }
        if (answer instanceof OptionalLong number) {
            return number.isPresent() ? "number=" + Long.toUnsignedString(number.getAsLong()) : "";
        }
        if (answer instanceof Boolean flag) {
            return flag ? "number=1" : "number=0";
        }
        if (answer instanceof Long number) {
            return "number=" + Long.toUnsignedString(number);
        }
        return answer instanceof String text ? text : "";
    }

    private static String describe(Change change) {
        return String.join(":", change.kind().name().toLowerCase(Locale.ROOT), HEX.formatHex(change.key()), HEX.formatHex(change.endKey()),
                HEX.formatHex(change.value()), change.oldValue() == null ? "-" : HEX.formatHex(change.oldValue()),
                Long.toString(change.commitTs()), Long.toString(change.startTs()),
                seconds(change.expiresAt()), Long.toString(millis(change.expiresAt())), change.isExpiry() ? "1" : "0");
    }

    private static String seconds(Instant expiresAt) {
        return Long.toString((millis(expiresAt) + 999) / 1000);
    }

    static long millis(Instant expiresAt) {
        return expiresAt == null ? 0 : expiresAt.toEpochMilli();
    }

    static String entryText(Entry entry) {
        return entriesText(entry == null ? List.of() : List.of(entry));
    }

    private static String entriesText(List<Entry> entries) {
        return "entries=" + entries.stream().map(Conformance::describeEntry).collect(Collectors.joining(","));
    }

    private static String describeEntry(Entry entry) {
        return String.join(":", HEX.formatHex(entry.key()), HEX.formatHex(entry.value()), Long.toString(entry.commitTs()),
                seconds(entry.expiresAt()));
    }

    static Check check(String text) {
        String[] parts = text.split(":", -1);
        byte[] key = bytes(parts[1]);
        return switch (parts[0]) {
            case "exists" -> Check.exists(key);
            case "absent" -> Check.absent(key);
            case "value" -> Check.value(key, bytes(parts[2]));
            case "at_least" -> Check.atLeast(key, Long.parseLong(new String(bytes(parts[2]), StandardCharsets.UTF_8)));
            case "at_most" -> Check.atMost(key, Long.parseLong(new String(bytes(parts[2]), StandardCharsets.UTF_8)));
            case "commit_ts" -> Check.commitTs(key, Long.parseUnsignedLong(parts[3]));
            default -> throw new IllegalArgumentException("the runner does not know the check " + text);
        };
    }

    static Mutation mutation(String text) {
        String[] parts = text.split(":", -1);
        byte[] key = bytes(parts[1]);
        Mutation mutation = switch (parts[0]) {
            case "put" -> Mutation.put(key, bytes(parts[2]));
            case "keep" -> Mutation.putKeepingTtl(key, bytes(parts[2]));
            case "delete" -> Mutation.delete(key);
            case "add" -> Mutation.add(key, Long.parseLong(parts[3]));
            case "min" -> Mutation.min(key, Long.parseLong(parts[3]));
            case "max" -> Mutation.max(key, Long.parseLong(parts[3]));
            default -> throw new IllegalArgumentException("the runner does not know the mutation " + text);
        };
        long ttlMs = Long.parseLong(parts[4]);
        long expiresAt = Long.parseLong(parts[5]);
        if (parts[6].equals("1")) {
            return ttlMs != 0 ? mutation.withTtlMs(ttlMs) : mutation.untilMs(expiresAt);
        }
        if (ttlMs != 0) {
            return mutation.withTtl(Duration.ofMillis(ttlMs));
        }
        return expiresAt == 0 ? mutation : mutation.until(Instant.ofEpochSecond(expiresAt));
    }

    /** Increments a counter with {@code run}. */
    private static String increment(TxnClient txns, byte[] key, Map<String, String> line) {
        int conflicts = Integer.parseInt(line.getOrDefault("conflicts", "0"));
        Exception own = new Exception("the function failed");
        AtomicInteger calls = new AtomicInteger();
        try {
            byte[] result = txns.run(options(line.get("options")), txn -> {
                calls.incrementAndGet();
                byte[] old = txn.getForUpdate(key);
                if (calls.get() <= conflicts) {
                    txns.apply(List.of(), List.of(Mutation.add(key, 100)));
                }
                long number = old == null ? 0 : Long.parseLong(new String(old, StandardCharsets.UTF_8));
                byte[] value = bytesOf(Long.toString(number + 1));
                txn.put(key, value);
                if ("fail".equals(line.get("then"))) {
                    throw own;
                }
                if ("commit".equals(line.get("then"))) {
                    txn.commit();
                }
                return value;
            });
            return "number=" + calls.get() + " value=" + HEX.formatHex(result);
        } catch (Exception error) {
            if (error != own) {
                throw new CompletionException(error);
            }
            return "number=" + calls.get();
        }
    }

    static WatchOptions watchOptions(Map<String, String> line, Object start, Object end) {
        WatchOptions options = switch (line.get("match")) {
            case "key" -> WatchOptions.key(start);
            case "prefix" -> start instanceof byte[] prefix ? WatchOptions.prefix(prefix) : WatchOptions.prefix(start);
            default -> WatchOptions.range(start, end);
        };
        list(line.get("options")).map(option -> option.split("=", 2))
                .forEach(option -> options.with(option[0], option.length == 2 ? option[1] : "true"));
        return options;
    }

    private static CompletableFuture<Long> watch(Held on, Map<String, String> line, byte[] start, byte[] end) {
        WatchOptions options = watchOptions(line, start, end);
        return (on instanceof RawClient raw ? raw.watchAsync(options) : ((TxnClient) on).watchAsync(options)).thenApply(watch -> {
            HANDLES.put(line.get("as"), watch);
            return watch.checkpoint();
        });
    }

    static CompletableFuture<Long> lock(Map<String, String> line, Function<LeaseOptions, CompletableFuture<Lease>> acquire) {
        Map<String, Duration> times = list(line.get("options")).map(option -> option.split("=|ms"))
                .collect(Collectors.toMap(option -> option[0], option -> Duration.ofMillis(Long.parseLong(option[1]))));
        LeaseOptions options = LeaseOptions.ttl(times.get("ttl")).value(bytes(line.getOrDefault("value", "")));
        if (times.containsKey("wait")) {
            options.waitAtMost(times.get("wait"));
        }
        CompletableFuture<Lease> call = acquire.apply(options);
        CompletableFuture<Long> token = call.thenApply(lease -> {
            LEASES.put(line.get("as"), lease);
            return lease.token();
        });
        token.whenComplete((number, error) -> call.cancel(true));
        return token;
    }

    static Options options(String text) {
        Options options = Options.none();
        list(text).map(option -> option.split("=", 2)).forEach(option -> options.with(option[0], option.length == 2 ? option[1] : "true"));
        return options;
    }

    static Stream<String> list(String text) {
        return text == null || text.isEmpty() ? Stream.of() : Stream.of(text.split(","));
    }

    static byte[] bytes(String text) {
        return text == null ? null : HEX.parseHex(text);
    }

    private static byte[] bytesOf(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private static CompletableFuture<?> operate(String operation, Map<String, String> line) throws Exception {
        byte[] key = bytes(line.get("key"));
        byte[] value = bytes(line.get("value"));
        byte[] start = bytes(line.get("start"));
        byte[] end = bytes(line.get("end"));
        List<byte[]> keys = list(line.get("keys")).map(Conformance::bytes).collect(Collectors.toList());
        List<Pair> pairs = list(line.get("pairs")).map(pair -> pair.split(":", 2))
                .map(pair -> new Pair(bytes(pair[0]), bytes(pair[1]))).collect(Collectors.toList());
        Duration ttl = line.containsKey("ttl_ms") ? Duration.ofMillis(Long.parseLong(line.get("ttl_ms"))) : null;
        Duration deadline = Duration.ofMillis(Long.parseLong(line.getOrDefault("deadline_ms", "0")));
        long ts = Long.parseUnsignedLong(line.getOrDefault("ts", "0"));
        Held on = line.containsKey("on") ? HANDLES.get(line.get("on")) : null;
        switch (operation) {
            case "raw.connect":
                return RawClient.connectAsync(line.get("endpoints"), options(line.get("options"))).thenApply(keep(line));
            case "txns.connect":
                return TxnClient.connectAsync(line.get("endpoints"), options(line.get("options"))).thenApply(keep(line));
            case "lease.is_held": return CompletableFuture.completedFuture(LEASES.get(line.get("on")).isHeld());
            case "lease.lost": return LEASES.get(line.get("on")).lost();
            case "lease.release": return LEASES.get(line.get("on")).releaseAsync();
            case "drop", "raw.close", "txns.close":
                HANDLES.remove(line.get("on")).close();
                return CompletableFuture.completedFuture(null);
            default:
        }
        if (operation.endsWith(".watch")) {
            return watch(on, line, start, end);
        }
        if (on instanceof Watch watch) {
            return watch.nextAsync();
        }
        if (operation.endsWith(".scan")) {
            return CompletableFuture.supplyAsync(() -> scan(on, line, start, end), BLOCKING);
        }
        if (on instanceof Reader reader && operation.endsWith(".get")) {
            return reader.getAsync(key);
        }
        if (on instanceof Reader reader && operation.endsWith(".batch_get")) {
            return reader.batchGetAsync(keys);
        }
        if (on instanceof Snapshot snapshot) {
            switch (operation) {
                case "snapshot.expiry": return snapshot.getEntryAsync(key).thenApply(entry -> millis(entry.expiresAt()));
                case "snapshot.get_entry": return snapshot.getEntryAsync(key).thenApply(Conformance::entryText);
                case "snapshot.batch_get_entries": return snapshot.batchGetEntriesAsync(keys).thenApply(Conformance::entriesText);
                case "snapshot.scan_entries":
                    return CompletableFuture.supplyAsync(() -> scanEntries(snapshot, scanOptions(line, start, end)), BLOCKING);
                default:
            }
        }
        if (on instanceof RawClient raw) {
            switch (operation) {
                case "raw.put": return ttl == null ? raw.putAsync(key, value) : raw.putAsync(key, value, ttl);
                case "raw.delete": return raw.deleteAsync(key);
                case "raw.batch_put": return ttl == null ? raw.batchPutAsync(pairs) : raw.batchPutAsync(pairs, ttl);
                case "raw.batch_delete": return raw.batchDeleteAsync(keys);
                case "raw.delete_range": return raw.deleteRangeAsync(start, end);
                case "raw.checksum": return raw.checksumAsync(start, end);
                case "raw.compare_and_swap":
                    return raw.compareAndSwapAsync(key, bytes(line.get("expected")), bytes(line.get("new")));
                case "raw.with_deadline": return CompletableFuture.completedFuture(raw.withDeadline(deadline)).thenApply(keep(line));
                case "raw.with_replica_reads": return CompletableFuture.completedFuture(raw.withReplicaReads()).thenApply(keep(line));
                case "raw.metrics": return CompletableFuture.completedFuture(bytesOf(raw.metrics()));
                case "raw.ttl":
                    return raw.ttlAsync(key).thenApply(left -> "ttl=" + (left.isEmpty() ? "missing"
                            : left.getAsLong() == RawClient.FOREVER ? "forever" : Long.toString(left.getAsLong())));
                default:
            }
        }
        if (on instanceof TxnClient txns) {
            switch (operation) {
                case "txns.begin": return txns.beginAsync(options(line.get("options"))).thenApply(keep(line));
                case "txns.run": return CompletableFuture.supplyAsync(() -> increment(txns, key, line), BLOCKING);
                case "txns.apply":
                    Stream<Check> guards = list(line.get("lease")).map(name -> LEASES.get(name).guard());
                    return txns.applyAsync(Stream.concat(list(line.get("checks")).map(Conformance::check), guards).toList(),
                            list(line.get("mutations")).map(Conformance::mutation).toList());
                case "txns.lock": return lock(line, options -> txns.lockAsync(key, options));
                case "txns.holder": return txns.holderAsync(key);
                case "txns.outcome": return txns.outcomeAsync(line.getOrDefault("token", ""));
                case "txns.metrics": return CompletableFuture.completedFuture(bytesOf(txns.metrics()));
                case "txns.timestamp": return txns.timestampAsync();
                case "txns.with_deadline": return CompletableFuture.completedFuture(txns.withDeadline(deadline)).thenApply(keep(line));
                case "txns.gc": return txns.gcAsync(ts);
                case "txns.resolve_locks": return txns.resolveLocksAsync(start, end, ts);
                case "txns.snapshot":
                    ReadFrom from = ReadFrom.valueOf(line.getOrDefault("read_from", "leader").toUpperCase(Locale.ROOT));
                    return CompletableFuture.completedFuture(txns.snapshot(ts, from)).thenApply(keep(line));
                default:
            }
        }
        if (on instanceof Transaction txn) {
            switch (operation) {
                case "txn.get_for_update": return txn.getForUpdateAsync(key);
                case "txn.batch_get_for_update": return txn.batchGetForUpdateAsync(keys);
                case "txn.get_entry": return txn.getEntryAsync(key).thenApply(Conformance::entryText);
                case "txn.expiry": return txn.getEntryAsync(key).thenApply(entry -> millis(entry.expiresAt()));
                case "txn.guard": return txn.guardAsync(LEASES.get(line.get("lease")));
                case "txn.put_keeping_ttl": return txn.putKeepingTtlAsync(key, value);
                case "txn.put":
                    if (line.containsKey("exact")) {
                        return ttl != null ? txn.putWithTtlMsAsync(key, value, ttl.toMillis())
                                : txn.putUntilMsAsync(key, value, Long.parseLong(line.get("expires_at")));
                    }
                    if (line.containsKey("expires_at")) {
                        return txn.putUntilAsync(key, value, Instant.ofEpochSecond(Long.parseLong(line.get("expires_at"))));
                    }
                    return ttl == null ? txn.putAsync(key, value) : txn.putAsync(key, value, ttl);
                case "txn.delete_range": return txn.deleteRangeAsync(start, end);
                case "txn.batch_put": return txn.batchPutAsync(pairs);
                case "txn.insert": return txn.insertAsync(key, value);
                case "txn.delete": return txn.deleteAsync(key);
                case "txn.lock_keys": return txn.lockKeysAsync(keys);
                case "txn.start_ts": return txn.startTsAsync();
                case "txn.savepoint": return txn.savepointAsync();
                case "txn.rollback_to": return txn.rollbackToAsync(Long.parseLong(line.get("savepoint")));
                case "txn.commit": return txn.commitAsync();
                case "txn.rollback": return txn.rollbackAsync();
                default:
            }
        }
        throw new IllegalArgumentException("the runner does not know " + operation + " on " + on);
    }

    private static <T extends Held> Function<T, Void> keep(Map<String, String> line) {
        return held -> {
            HANDLES.put(line.get("as"), held);
            return null;
        };
    }

    private static ScanOptions scanOptions(Map<String, String> line, byte[] start, byte[] end) {
        ScanOptions range = line.containsKey("prefix") ? ScanOptions.prefix(bytes(line.get("prefix"))) : ScanOptions.range(start, end);
        return new ScanOptions(range.start(), range.end(), Long.parseLong(line.getOrDefault("limit", "0")),
                "true".equals(line.get("reverse")), "true".equals(line.get("keys_only")));
    }

    private static String scanEntries(Snapshot snapshot, ScanOptions options) {
        try (EntryScan scan = snapshot.scanEntries(options)) {
            List<Entry> found = new ArrayList<>();
            scan.forEachRemaining(found::add);
            return entriesText(found);
        } catch (FerriteException error) {
            throw new CompletionException(error);
        }
    }

    private static List<Pair> scan(Held on, Map<String, String> line, byte[] start, byte[] end) {
        long stop = Long.parseLong(line.getOrDefault("stop", "0"));
        try (Scan scan = ((Reader) on).scan(scanOptions(line, start, end))) {
            List<Pair> found = new ArrayList<>();
            while (scan.hasNext()) {
                found.add(scan.next());
                if (found.size() == stop) {
                    break;
                }
            }
            return found;
        } catch (FerriteException error) {
            throw new CompletionException(error);
        }
    }
}
