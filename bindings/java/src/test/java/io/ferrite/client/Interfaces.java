package io.ferrite.client;

import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.stream.LongStream;

/**
 * The driver for {@code cargo xtask bench interfaces}. benches/src/interfaces/job.rs describes it.
 *
 * <p>One caller uses the main thread, and several use virtual threads.
 */
public record Interfaces(Database db, byte[] pool, String call, long count, int items, int bytes, String prefix, long keys, long start,
        String after) {

    public static void main(String[] args) throws Exception {
        byte[] pool = Files.readAllBytes(Path.of(args[1]));
        var lines = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        try (Database db = Database.open(args[0])) {
            for (String line = lines.readLine(); line != null; line = lines.readLine()) {
                String[] words = line.split(" ");
                var job = new Interfaces(db, pool, words[0], Long.parseLong(words[2]), Integer.parseInt(words[3]),
                        Integer.parseInt(words[4]), words[5], Long.parseLong(words[6]), Long.parseLong(words[7]), words[8]);
                System.out.println(List.of("import", "export").contains(job.call) ? "-" : job.run(Integer.parseInt(words[1])));
            }
        }
    }

    private long run(int callers) throws Exception {
        if (callers == 1) {
            return loop(0);
        }
        try (var threads = Executors.newVirtualThreadPerTaskExecutor()) {
            long read = 0;
            for (Future<Long> loop : LongStream.range(0, callers).mapToObj(caller -> threads.submit(() -> loop(caller))).toList()) {
                read += loop.get();
            }
            return read;
        }
    }

    private long loop(long caller) throws Exception {
        long read = 0;
        try (Watch watch = call.equals("watch") ? db.watch(WatchOptions.prefix(prefix)) : null) {
            for (long i = caller * count; i < (caller + 1) * count; i++) {
                read += once(start + i * items) + (watch == null ? 0 : changes(watch, 1));
            }
        }
        return read;
    }

    private long once(long first) throws Exception {
        String key = key(first);
        long read = 0;
        switch (call) {
            case "get" -> read = db.get(key).length;
            case "entry" -> read = db.getEntry(key).value().length;
            case "many" -> {
                for (byte[] value : db.getMany(LongStream.range(first, first + items).mapToObj(this::key).toList())) {
                    read += value.length;
                }
            }
            case "snapshot" -> {
                try (Snapshot snapshot = db.snapshot()) {
                    for (int j = 0; j < items; j++) {
                        read += snapshot.get(key(first + j)).length;
                    }
                }
            }
            case "stale" -> {
                try (StaleView view = db.staleSnapshot(prefix)) {
                    read = view.get(key).length;
                }
            }
            case "scan" -> {
                try (Scan scan = db.scan(ScanOptions.prefix(prefix).from(keyOf(number(first) % (keys - items + 1))).withLimit(items))) {
                    while (scan.hasNext()) {
                        read += scan.next().value().length;
                    }
                }
            }
            case "timestamp" -> db.timestamp();
            case "holder" -> db.holder(key);
            case "put", "watch" -> db.put(key, value(first));
            case "expire" -> db.put(key, value(first), Duration.ofHours(1));
            case "delete" -> {
                db.put(key, value(first));
                db.delete(key);
            }
            case "apply" -> {
                List<Mutation> puts = new ArrayList<>();
                for (int j = 0; j < items; j++) {
                    puts.add(Mutation.put(key(first + j), value(first + j)));
                }
                db.apply(List.of(Check.absent(prefix)), puts);
            }
            case "add" -> db.apply(List.of(), List.of(Mutation.add(key, 1)));
            case "run" -> read = db.run(txn -> {
                byte[] old = txn.get(key);
                txn.put(key, value(first));
                return old.length;
            });
            case "fill", "clear" -> {
                db.run(txn -> {
                    for (int j = 0; j < items; j++) {
                        txn.put(key(first + j), value(first + j));
                    }
                    return null;
                });
                if (call.equals("clear")) {
                    db.run(txn -> txn.deleteRange(prefix));
                }
            }
            case "insert" -> {
                db.run(txn -> {
                    txn.insert(key, value(first));
                    return null;
                });
                db.delete(key);
            }
            case "protect" -> db.run(txn -> {
                txn.lockKeys(List.of(prefix));
                txn.put(key, value(first));
                return null;
            });
            case "lock" -> db.lock(key).close();
            case "guard" -> {
                try (Lease lock = db.lock(key)) {
                    db.run(txn -> {
                        txn.guard(lock);
                        txn.put(prefix, value(first));
                        return null;
                    });
                }
            }
            case "backlog" -> {
                try (Watch watch = db.watch(WatchOptions.prefix(prefix).after(after))) {
                    read = changes(watch, items);
                }
            }
            default -> throw new IllegalArgumentException(call);
        }
        return read;
    }

    private static long changes(Watch watch, int count) throws Exception {
        long read = 0;
        while (count > 0) {
            for (Change change : watch.next().changes()) {
                read += change.value().length;
                count--;
            }
        }
        return read;
    }

    private long number(long position) {
        return position * 7919 % keys;
    }

    private String key(long position) {
        return keyOf(number(position));
    }

    private String keyOf(long number) {
        return prefix + Long.toString(1_000_000 + number).substring(1);
    }

    private byte[] value(long position) {
        int from = (int) (101 * number(position));
        return Arrays.copyOfRange(pool, from, from + bytes);
    }
}
