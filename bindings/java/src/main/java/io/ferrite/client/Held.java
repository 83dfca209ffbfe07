package io.ferrite.client;

import java.lang.ref.Cleaner;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Function;

/** The owner of a native handle. {@link #close} or the garbage collector frees the handle. */
class Held implements AutoCloseable {
    private static final Cleaner CLEANER = Cleaner.create();

    final long handle;
    private final Cleaner.Cleanable cleanable;
    /** Whether one of its calls waits in the completion thread's batch. */
    volatile boolean isBatched;

    Held(long handle) {
        this.handle = handle;
        this.cleanable = CLEANER.register(this, () -> Native.free(handle));
    }

    <T> T run(int operation, Args args, Function<Object, T> shape) throws FerriteException {
        try {
            return Calls.run(handle, operation, args, shape);
        } finally {
            java.lang.ref.Reference.reachabilityFence(this);
        }
    }

    <T> CompletableFuture<T> start(int operation, Args args, Function<Object, T> shape) {
        try {
            return Calls.start(this, handle, operation, isQuick(operation), args, shape);
        } finally {
            java.lang.ref.Reference.reachabilityFence(this);
        }
    }

    /** Returns whether an operation usually completes without waiting. */
    boolean isQuick(int operation) {
        return false;
    }

    /** Returns whether an operation is a write of a transaction, or takes a lock. */
    boolean isWrite(int operation) {
        return false;
    }

    /** Returns the unfinished futures of the transaction that this handle acts on, or null if there is none. */
    Set<Future<?>> pending() {
        return null;
    }

    /** Frees the handle. Later calls fail with {@link Kind#CLOSED}. */
    @Override
    public void close() {
        // Calls that were already started must continue.
        Calls.handOver();
        cleanable.clean();
    }
}
