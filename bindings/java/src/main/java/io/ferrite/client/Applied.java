package io.ferrite.client;

import java.util.List;

/** The result of {@link Database#tryApply}. */
public sealed interface Applied {
    /** Returns whether all checks held. */
    default boolean isCommitted() {
        return this instanceof Committed;
    }

    /**
     * All checks held, and all mutations are committed.
     *
     * @param counters the new value for each add, min and max, in order
     */
    record Committed(long commitTs, List<Long> counters) implements Applied {}

    /**
     * A check failed, and no mutation is ever applied.
     *
     * @param index the position of the first check that failed
     * @param current the entry of that check's key, or null if it does not exist
     */
    record CheckFailed(int index, Entry current) implements Applied {}
}
