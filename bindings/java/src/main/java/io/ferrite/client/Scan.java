package io.ferrite.client;

/** A scan of pairs. Close it unless it was read to the end. */
public final class Scan extends Cursor<Pair> {
    Scan(long handle, Held source) {
        super(handle, source, Shape.PAIRS);
    }
}
