package io.ferrite.client;

/** A scan of entries. Close it unless it was read to the end. */
public final class EntryScan extends Cursor<Entry> {
    EntryScan(long handle, Held source) {
        super(handle, source, Shape.ENTRIES);
    }
}
