package io.ferrite.client;

import java.nio.charset.StandardCharsets;
import java.util.List;
import java.util.OptionalLong;
import java.util.function.Function;

/** Converts replies to the public types. */
final class Shape {
    static final Function<Object, Void> NOTHING = reply -> null;
    static final Function<Object, byte[]> VALUE = reply -> (byte[]) reply;
    static final Function<Object, String> TEXT = reply -> new String((byte[]) reply, StandardCharsets.UTF_8);
    static final Function<Object, OptionalLong> OPTIONAL = reply -> (OptionalLong) reply;
    static final Function<Object, Long> NUMBER = reply -> ((OptionalLong) reply).getAsLong();
    static final Function<Object, Boolean> FLAG = reply -> (Boolean) reply;
    static final Function<Object, Lease> LEASE = reply -> new Lease((Frame.Acquired) reply);
    static final Function<Object, Swap> SWAP = reply -> (Swap) reply;
    static final Function<Object, Checksum> CHECKSUM = reply -> (Checksum) reply;
    static final Function<Object, Txn> TRANSACTION = reply -> new Txn((Frame.Opened) reply);
    static final Function<Object, Applied> APPLIED = reply -> (Applied) reply;
    static final Function<Object, Applied.Committed> COMMITTED = reply -> (Applied.Committed) reply;
    static final Function<Object, Outcome> OUTCOME = reply -> (Outcome) reply;
    static final Function<Object, Entry> ENTRY = reply -> ((List<?>) reply).isEmpty() ? null : (Entry) ((List<?>) reply).get(0);

    @SuppressWarnings("unchecked") // the operation determines the type of the items
    static final Function<Object, List<Pair>> PAIRS = reply -> (List<Pair>) reply;

    @SuppressWarnings("unchecked") // the operation determines the type of the items
    static final Function<Object, List<Entry>> ENTRIES = reply -> (List<Entry>) reply;

    private Shape() {}

    static long handle(Object reply) {
        return ((Frame.Opened) reply).handle();
    }
}
