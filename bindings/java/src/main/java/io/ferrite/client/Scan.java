package io.ferrite.client;

/** A scan of pairs. Close it unless it was read to the end. */
public final class Scan extends Cursor<Pair> {
    Scan(long handle, Held source) {
        super(handle, source, Shape.PAIRS);
    }

    // Programs that were compiled against an earlier release link to this return type.
    @Override
    public Pair next() {
        return super.next();
    }
}
