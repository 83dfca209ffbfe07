package io.ferrite.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Future;
import java.util.function.Function;

/**
 * The loops of {@link Database#run} and {@link Database#runAsync}. The library makes all decisions: the end of an attempt
 * returns the transaction of the next one, if there is one. That transaction may already hold locks, so it must always be closed.
 */
final class Attempts {
    private static final Function<Object, Txn> NEXT =
            reply -> reply instanceof Frame.Opened opened ? new Txn(opened) : null;

    /** Bound while the function of a run is on the stack. */
    private static final ScopedValue<Txn> CURRENT = ScopedValue.newInstance();

    private Attempts() {}

    /** Returns the arguments that start a run. */
    static Args args(Options options) {
        return Args.begin().text(options.text()).flag(CURRENT.isBound());
    }

    /** Runs the attempts on this thread. */
    static <T, E extends Exception> T run(Txn first, Database.Work<T, E> work) throws E, FerriteException {
        Txn next = first;
        while (true) {
            try (Txn txn = next) {
                T result;
                try {
                    result = finished(call(work, txn));
                } catch (Exception error) {
                    // An InterruptedException has cleared the thread's flag, so a retry would lose the interrupt.
                    next = error instanceof InterruptedException ? null : abort(txn, error);
                    if (next == null) {
                        throw error;
                    }
                    continue;
                }
                next = txn.held.run(Op.COMMIT_ATTEMPT, txn.commitArgs(), NEXT);
                if (next == null) {
                    return result;
                }
            }
        }
    }

    /** Runs the attempts in callbacks. Completing the returned future in any other way stops them. */
    static <T> CompletableFuture<T> start(
            CompletableFuture<Txn> first, Database.Work<? extends CompletionStage<T>, ?> work) {
        Chain<T> chain = new Chain<>(work);
        first.whenComplete((txn, error) -> chain.onStep(txn, null, error));
        return chain.future;
    }

    @SuppressWarnings("unchecked") // only the function throws checked exceptions
    private static <T, E extends Exception> T call(Database.Work<T, E> work, Txn txn) throws E, FerriteException {
        try {
            return ScopedValue.where(CURRENT, txn).call(() -> work.apply(txn));
        } catch (FerriteException | RuntimeException error) {
            throw error;
        } catch (Exception error) {
            throw (E) error;
        }
    }

    /** Rejects a function's result if its work would happen after the commit. */
    private static <T> T finished(T result) {
        if (result instanceof Future || result instanceof CompletionStage) {
            throw new IllegalArgumentException("the function of run() returned a future: join it, or use runAsync()");
        }
        if (result instanceof Cursor) {
            throw new IllegalArgumentException("the function of run() returned a scan: return its toList()");
        }
        return result;
    }

    /** Rolls back an attempt whose function threw {@code error}. Returns the next attempt, or null if the run has ended. */
    private static Txn abort(Txn txn, Exception error) {
        try {
            return txn.held.run(Op.ABORT_ATTEMPT, Args.begin(), NEXT);
        } catch (FerriteException stopped) {
            error.addSuppressed(stopped);
            return null;
        }
    }

    /** The attempts of one asynchronous run. */
    private static final class Chain<T> {
        final CompletableFuture<T> future = new Guarded<>();
        private final Database.Work<? extends CompletionStage<T>, ?> work;

        Chain(Database.Work<? extends CompletionStage<T>, ?> work) {
            this.work = work;
        }

        /** Starts the attempt {@code next}. Without one, it ends the run with {@code error}, or else with {@code result}. */
        void onStep(Txn next, T result, Throwable error) {
            if (next != null) {
                attempt(next);
            } else if (error != null) {
                future.completeExceptionally(error);
            } else {
                future.complete(result);
            }
        }

        private void attempt(Txn txn) {
            // A cancellation rolls back at once, even if the function's future never completes.
            future.whenComplete((result, error) -> txn.close());
            if (future.isDone()) {
                return;
            }
            try {
                call(work, txn).whenComplete((result, error) -> end(txn, result, error));
            } catch (Throwable error) {
                end(txn, null, error);
            }
        }

        private void end(Txn txn, T result, Throwable error) {
            if (future.isDone()) {
                return;
            }
            // Cancelling this call could discard the next attempt, which would keep its locks until it is collected.
            int operation = error == null ? Op.COMMIT_ATTEMPT : Op.ABORT_ATTEMPT;
            txn.held.start(operation, error == null ? txn.commitArgs() : Args.begin(), NEXT).whenComplete((next, failure) -> {
                txn.close();
                onStep(next, result, error != null ? error : failure);
            });
        }
    }
}
