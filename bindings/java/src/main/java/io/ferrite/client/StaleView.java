package io.ferrite.client;

import java.time.Instant;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** The view of {@link Database#staleSnapshot(Object)}. */
public final class StaleView extends Snapshot {
    private static final Function<Object, Instant> TIME =
            Shape.OPTIONAL.andThen(millis -> millis.isPresent() ? Instant.ofEpochMilli(millis.getAsLong()) : null);

    StaleView(long handle) {
        super(handle);
    }

    /** Returns when the primary had this state, or null on a primary. It counts as a read. */
    public Instant staleTime() throws FerriteException {
        return held.run(Op.STALE_TIME, Args.begin(), TIME);
    }

    /** Like {@link #staleTime()}, without blocking. */
    public CompletableFuture<Instant> staleTimeAsync() {
        return held.start(Op.STALE_TIME, Args.begin(), TIME);
    }
}
