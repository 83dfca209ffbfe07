import io.ferrite.client.Database;
import io.ferrite.client.FerriteException;
import io.ferrite.client.Options;
import io.ferrite.client.Scan;
import io.ferrite.client.ScanOptions;
import io.ferrite.client.Snapshot;
import io.ferrite.client.Txn;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;

/**
 * An inventory with pessimistic locks. Concurrent buyers never buy the same item twice.
 *
 * <pre>java -cp ferrite-client.jar Inventory.java [--pd ADDRESSES] [--ca FILE --cert FILE --key FILE] [--stock N] [--buyers N]</pre>
 */
public final class Inventory {
    private static final List<byte[]> ITEMS = List.of(bytes("inventory/apples"), bytes("inventory/pears"));
    private static final ScanOptions SOLD = ScanOptions.range(bytes("inventory/sold/"), bytes("inventory/sold0"));

    private static byte[] bytes(String text) {
        return text.getBytes(StandardCharsets.UTF_8);
    }

    private static int number(byte[] value) {
        return value == null ? 0 : Integer.parseInt(new String(value, StandardCharsets.UTF_8));
    }

    /** Resets the stock, and deletes the sales of an earlier run. */
    private static void fill(Database db, int stock) throws Exception {
        db.run(txn -> {
            txn.deleteRange(SOLD.start(), SOLD.end());
            for (byte[] item : ITEMS) {
                txn.put(item, bytes(Integer.toString(stock)));
            }
            return null;
        });
    }

    /** Buys one of each item, or nothing. */
    private static boolean buy(Txn txn, int buyer) throws FerriteException {
        List<Integer> stock = new ArrayList<>();
        // All buyers lock the items in the same order, which prevents deadlocks.
        for (byte[] item : ITEMS) {
            stock.add(number(txn.getForUpdate(item)));
        }
        if (stock.contains(0)) {
            return false;
        }
        for (int at = 0; at < ITEMS.size(); at++) {
            txn.put(ITEMS.get(at), bytes(Integer.toString(stock.get(at) - 1)));
        }
        txn.insert(bytes(String.format("inventory/sold/%06d", buyer)), bytes("one of each"));
        return true;
    }

    /** Returns the number of sales, and checks it against the remaining stock. */
    private static int check(Database db, int stock) throws FerriteException {
        int sold = 0;
        try (Snapshot snapshot = db.snapshot(); Scan scan = snapshot.scan(SOLD)) {
            for (; scan.hasNext(); scan.next()) {
                sold++;
            }
            for (byte[] left : snapshot.getMany(ITEMS)) {
                if (number(left) != stock - sold) {
                    throw new AssertionError(number(left) + " left after " + sold + " sales");
                }
            }
        }
        return sold;
    }

    public static void main(String[] args) throws Exception {
        Map<String, String> flags = flags(args, List.of("--pd", "--ca", "--cert", "--key", "--stock", "--buyers"));
        int stock = Integer.parseInt(flags.getOrDefault("--stock", "20"));
        int buyers = Integer.parseInt(flags.getOrDefault("--buyers", "32"));
        ExecutorService threads = Executors.newFixedThreadPool(8);
        try (Database db = Database.open(flags.getOrDefault("--pd", "127.0.0.1:2379"), options(flags))) {
            fill(db, stock);
            List<Future<Boolean>> bought = new ArrayList<>();
            for (int at = 0; at < buyers; at++) {
                int buyer = at;
                bought.add(threads.submit(() -> db.run(Options.pessimistic(), txn -> buy(txn, buyer))));
            }
            int served = 0;
            for (Future<Boolean> one : bought) {
                served += one.get() ? 1 : 0;
            }
            int sold = check(db, stock);
            if (sold != served || served != Math.min(stock, buyers)) {
                throw new AssertionError(sold + " sold, " + served + " served");
            }
            System.out.println(served + " of " + buyers + " buyers served, " + (stock - sold) + " of each left");
        } finally {
            threads.shutdown();
        }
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
