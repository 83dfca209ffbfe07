package io.ferrite.client;

/**
 * The result of {@link Database#outcome}.
 *
 * @param commitTs the commit timestamp, or 0 unless the state is {@link State#COMMITTED}
 */
public record Outcome(State state, long commitTs) {
    /** What happened to the transaction. */
    public enum State {
        COMMITTED,
        /** It is not committed, and never will be. */
        ROLLED_BACK,
        /** The outcome stays unknown, because GC or a break in history may have removed its record. */
        TOO_OLD
    }
}
