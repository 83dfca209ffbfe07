package io.ferrite.client;

/** A read-only view of the data committed at or before a timestamp; may be used from any thread. */
public final class Snapshot extends Reader {
    Snapshot(long handle) {
        super(handle);
    }
}
