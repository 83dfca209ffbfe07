package io.ferrite.client;

import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;

/**
 * A lock from {@link Database#lock}; may be used from any thread. It renews itself until it is released, closed or lost.
 *
 * <p>A process can pause at any moment, and so act after its lease has passed to another. Protect writes to the cluster with
 * {@link #guard} or {@link Txn#guard}, and those to other systems with {@link #token}.
 */
public final class Lease implements AutoCloseable {
    /** The garbage collector must not free a lock while the program relies on it. It frees the handle after the release. */
    private static final Set<Handle> UNRELEASED = ConcurrentHashMap.newKeySet();

    private final Handle held;
    private final Frame.Acquired acquired;

    private static final class Handle extends Held {
        Handle(long handle) {
            super(handle);
        }

        @Override
        boolean isQuick(int operation) {
            return operation == Op.IS_HELD;
        }
    }

    Lease(Frame.Acquired acquired) {
        this.acquired = acquired;
        held = new Handle(acquired.handle());
        UNRELEASED.add(held);
    }

    /** Returns the fencing token, which is greater than that of every earlier holder. */
    public long token() {
        return acquired.token();
    }

    /** Returns a check for {@link Database#apply} that holds only while the lease is held. */
    public Check guard() {
        return Check.value(acquired.key(), acquired.stored());
    }

    /** Returns false once the lease was released or may be lost. True is only advice. */
    public boolean isHeld() {
        return held.start(Op.IS_HELD, Args.begin(), Shape.FLAG).join();
    }

    /** Returns a future that completes at the end of the lease: with true if it was lost, and with false if it was released. */
    public CompletableFuture<Boolean> lost() {
        return held.start(Op.LOST, Args.begin(), Shape.FLAG);
    }

    /**
     * Stops the renewals and frees the lock, also on an interrupted thread. Returns false if the lease had been lost. After an
     * error, the lock is free within its TTL.
     */
    public boolean release() throws FerriteException {
        UNRELEASED.remove(held);
        return held.run(Op.RELEASE, Args.begin(), Shape.FLAG);
    }

    /** Like {@link #release}. Cancelling the future does not stop the release. */
    public CompletableFuture<Boolean> releaseAsync() {
        UNRELEASED.remove(held);
        return held.start(Op.RELEASE, Args.begin(), Shape.FLAG).copy();
    }

    /** Releases the lock, and throws with {@link Kind#LEASE_LOST} if the lease had been lost. */
    @Override
    public void close() throws FerriteException {
        try {
            if (release()) {
                return;
            }
        } catch (FerriteException unconfirmed) {
            // The lease was held until now, and expires by itself.
            return;
        }
        String hint = "another holder may have run at the same time: check the work that was not guarded";
        throw new FerriteException(Kind.LEASE_LOST, "the lease was lost", hint, false, acquired.key(), null, null);
    }

    /** Returns the arguments of {@link Txn#guard}. */
    Args args() {
        return Args.begin().bytes(acquired.key()).bytes(acquired.stored());
    }
}
