package io.ferrite.client;

import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;
import java.util.stream.Collectors;

/**
 * Options of a client or of a transaction. An invalid option fails with {@link Kind#CONFIGURATION}.
 *
 * <p>Client options: {@code deadline} (per call, default 5 s), {@code keyspace}, {@code keyspace-id}, {@code batch-commands},
 * {@code connections}, {@code retry-undetermined}, {@code answer-bytes-max}, {@code serializable}; for TLS {@code ca}, {@code cert} and {@code key},
 * each the path of a PEM file or PEM text. Transaction options: {@code pessimistic}, {@code lock-wait}, {@code async-commit},
 * {@code one-phase}, {@code causal}, {@code deadline}, {@code serializable}. {@link Database#run} also takes
 * {@code lock-after}, and its {@code deadline} (default 30 s) applies to all attempts together.
 */
public final class Options {
    private final Map<String, String> named = new LinkedHashMap<>();

    /** The defaults. */
    public static Options none() {
        return new Options();
    }

    /**
     * A transaction that locks keys when they are written or read for update; use {@link Txn#getForUpdate} to read keys
     * that you will write.
     */
    public static Options pessimistic() {
        return new Options().with("pessimistic", true);
    }

    public Options with(String name, Object value) {
        named.put(name, value instanceof Duration time ? time.toMillis() + "ms" : value.toString());
        return this;
    }

    public Options deadline(Duration deadline) {
        return with("deadline", deadline);
    }

    /**
     * Enables TLS, with {@code ca} as the trusted CA. Each argument is PEM text, or the path of a PEM file that is reloaded when
     * it changes.
     */
    public Options tls(String ca, String cert, String key) {
        return with("ca", ca).with("cert", cert).with("key", key);
    }

    /** How long a pessimistic transaction waits for a lock. Zero fails immediately. */
    public Options lockWait(Duration wait) {
        return wait.isZero() ? with("lock-wait", "no") : with("lock-wait", wait);
    }

    /**
     * For {@link Database#run}: after this many conflicts, an optimistic attempt first locks the keys of the earlier ones. The
     * default is 3, and {@code with("lock-after", "never")} disables it.
     */
    public Options lockAfter(int conflicts) {
        return with("lock-after", conflicts);
    }

    String text() {
        return named.entrySet().stream().map(option -> option.getKey() + "=" + option.getValue()).collect(Collectors.joining(","));
    }
}
