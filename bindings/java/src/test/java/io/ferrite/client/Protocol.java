package io.ferrite.client;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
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
import java.util.function.Function;
import java.util.stream.Collectors;
import java.util.stream.Stream;

/** The text forms of the conformance runner; see bindings/conformance/src/protocol.rs. */
final class Protocol {
    private static final HexFormat HEX = HexFormat.of();
    static final Map<String, Lease> LEASES = new ConcurrentHashMap<>();
    private static final Map<String, CompletableFuture<?>> CALLS = new ConcurrentHashMap<>();

    private Protocol() {}

    interface Operator {
        CompletableFuture<?> operate(String operation, Map<String, String> line) throws Exception;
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
                    + (failure.reason() == null ? "" : " reason=" + failure.reason())
                    + (failure instanceof CheckFailedException check ? " " + failedText(check.index(), check.current()) : "");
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
            return checkpointText(batch.checkpoint(), batch.checkpointTs()) + " snapshot=" + batch.snapshot() + " changes="
                    + batch.changes().stream().map(Protocol::describe).collect(Collectors.joining(","));
        }
        if (answer instanceof Applied.Committed committed) {
            return "number=" + committed.commitTs() + " counters="
                    + committed.counters().stream().map(Object::toString).collect(Collectors.joining(","));
        }
        if (answer instanceof Applied.CheckFailed failed) {
            return failedText(failed.index(), failed.current());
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
                Long.toString(millis(change.expiresAt())), change.isExpiry() ? "1" : "0");
    }

    static String checkpointText(String checkpoint, long ts) {
        return "number=" + ts + " checkpoint=" + (checkpoint == null ? "" : checkpoint);
    }

    private static String failedText(int index, Entry current) {
        return "failed=" + index + " " + entryText(current);
    }

    static long millis(Instant expiresAt) {
        return expiresAt == null ? 0 : expiresAt.toEpochMilli();
    }

    static String entryText(Entry entry) {
        return entriesText(entry == null ? List.of() : List.of(entry));
    }

    static String entriesText(List<Entry> entries) {
        return "entries=" + entries.stream().map(Protocol::describeEntry).collect(Collectors.joining(","));
    }

    private static String describeEntry(Entry entry) {
        return String.join(":", HEX.formatHex(entry.key()), HEX.formatHex(entry.value()), Long.toString(entry.commitTs()),
                Long.toString(millis(entry.expiresAt())));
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
        if (ttlMs != 0) {
            return mutation.withTtl(Duration.ofMillis(ttlMs));
        }
        return expiresAt == 0 ? mutation : mutation.until(Instant.ofEpochMilli(expiresAt));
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
}
