package io.ferrite.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.function.Function;

/**
 * The loops of {@link TxnClient#run} and {@link TxnClient#runAsync}. The library makes all decisions: the end of an attempt
 * returns the transaction of the next one, if there is one. That transaction may already hold locks, so it must always be closed.
 */
final class Attempts {
    private static final Function<Object, Transaction> NEXT =
            reply -> reply instanceof Frame.Opened opened ? new Transaction(opened) : null;

    private Attempts() {}

    /** Runs the attempts on this thread. */
    static <T> T run(Transaction first, TxnClient.Work<T> work) throws Exception {
        Transaction next = first;
        while (true) {
            try (Transaction txn = next) {
                T result;
                try {
                    result = work.apply(txn);
                    awaitIfFuture(result);
                } catch (InterruptedException interrupted) {
                    // The thread's flag is cleared, so a retry would lose the interrupt.
                    throw interrupted;
                } catch (Exception error) {
                    next = abort(txn, error);
                    continue;
                }
                txn.pending().beforeCommit(true, true);
                next = txn.run(Op.COMMIT_ATTEMPT, Args.begin(), NEXT);
                if (next == null) {
                    return result;
                }
            }
        }
    }

    /** Runs the attempts in callbacks. Completing the returned future in any other way stops them. */
    static <T> CompletableFuture<T> start(
            CompletableFuture<Transaction> first, TxnClient.Work<? extends CompletionStage<T>> work) {
        Chain<T> chain = new Chain<>(work);
        first.whenComplete((txn, error) -> chain.onStep(txn, null, error));
        return chain.future;
    }

    /** Waits for a function's result if it is a {@link Future} or a {@link CompletionStage}, and throws its exception. */
    static void awaitIfFuture(Object done) throws Exception {
        Object result = done instanceof CompletionStage<?> stage ? stage.toCompletableFuture() : done;
        if (result instanceof Future<?> future) {
            Calls.checkMayWait(future);
            try {
                future.get();
            } catch (ExecutionException error) {
                throw error.getCause() instanceof Exception cause ? cause : error;
            }
        }
    }

    /** Rolls back an attempt whose function threw {@code error}. Returns the next attempt, or throws that error. */
    private static Transaction abort(Transaction txn, Exception error) throws Exception {
        try {
            Transaction next = txn.run(Op.ABORT_ATTEMPT, Args.begin(), NEXT);
            if (next != null) {
                return next;
            }
        } catch (FerriteException stopped) {
            error.addSuppressed(stopped);
        }
        throw error;
    }

    /** The attempts of one asynchronous run. */
    private static final class Chain<T> {
        final CompletableFuture<T> future = new Guarded<>();
        private final TxnClient.Work<? extends CompletionStage<T>> work;

        Chain(TxnClient.Work<? extends CompletionStage<T>> work) {
            this.work = work;
        }

        /** Starts the attempt {@code next}. Without one, it ends the run with {@code error}, or else with {@code result}. */
        void onStep(Transaction next, T result, Throwable error) {
            if (next != null) {
                attempt(next);
            } else if (error != null) {
                future.completeExceptionally(error);
            } else {
                future.complete(result);
            }
        }

        private void attempt(Transaction txn) {
            // A cancellation rolls back at once, even if the function's future never completes.
            future.whenComplete((result, error) -> txn.close());
            if (future.isDone()) {
                return;
            }
            try {
                work.apply(txn).whenComplete((result, error) -> end(txn, result, error));
            } catch (Throwable error) {
                end(txn, null, error);
            }
        }

        private void end(Transaction txn, T result, Throwable error) {
            if (future.isDone()) {
                return;
            }
            if (error == null) {
                txn.pending().beforeCommit(true, false);
            }
            // Cancelling this call could discard the next attempt, which would keep its locks until it is collected.
            int operation = error == null ? Op.COMMIT_ATTEMPT : Op.ABORT_ATTEMPT;
            txn.start(operation, Args.begin(), NEXT).whenComplete((next, failure) -> {
                txn.close();
                onStep(next, result, error != null ? error : failure);
            });
        }
    }
}
