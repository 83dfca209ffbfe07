package io.ferrite.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;

/**
 * The changes of a range, without gaps or duplicates. Read one batch at a time. A read that is cancelled, interrupted or timed out
 * loses nothing, and any other error ends the watch. Closing it fails a pending read with {@link Kind#CLOSED}.
 */
public final class Watch extends Held {
    /** The number of batches before {@link #last}, and the checkpoint after them. */
    private long received;
    private long checkpoint;
    /** The last read. Its batch counts as received only if the future has completed with it. */
    private CompletableFuture<ChangeBatch> last;

    Watch(Object reply) {
        super(((Frame.Watching) reply).handle());
        checkpoint = ((Frame.Watching) reply).checkpoint();
    }

    /** Handles the batches of a watch. */
    public interface Listener<E extends Exception> {
        /** Returns false to stop. */
        boolean onBatch(ChangeBatch batch) throws E;
    }

    /** Waits for the next batch, without a deadline. */
    public ChangeBatch next() throws FerriteException, InterruptedException {
        CompletableFuture<ChangeBatch> read = nextAsync();
        try {
            return read.get();
        } catch (InterruptedException interrupted) {
            if (read.cancel(true) || read.isCompletedExceptionally()) {
                throw interrupted;
            }
            // The batch has just arrived, and counts as received.
            Thread.currentThread().interrupt();
            return read.join();
        } catch (ExecutionException error) {
            if (error.getCause() instanceof FerriteException failure) {
                throw failure;
            }
            throw new IllegalStateException(error.getCause());
        }
    }

    /** Waits for the next batch, without a deadline. An earlier read that is still pending is cancelled. */
    public synchronized CompletableFuture<ChangeBatch> nextAsync() {
        if (last != null) {
            last.cancel(true);
        }
        countLast();
        last = start(Op.NEXT_BATCH, Args.begin().u64(received), reply -> (ChangeBatch) reply);
        return last;
    }

    /** Blocks and passes each batch to {@code listener}, until it returns false or the watch is closed. */
    public <E extends Exception> void forEach(Listener<E> listener) throws E, FerriteException, InterruptedException {
        while (true) {
            ChangeBatch batch;
            try {
                batch = next();
            } catch (FerriteException failure) {
                if (failure.kind() == Kind.CLOSED) {
                    return;
                }
                throw failure;
            }
            if (!listener.onBatch(batch)) {
                return;
            }
        }
    }

    /** Returns the checkpoint of the last batch. Before the first, it is the start timestamp, or 0 if a snapshot comes first. */
    public synchronized long checkpoint() {
        countLast();
        return checkpoint;
    }

    private void countLast() {
        if (last != null && last.isDone() && !last.isCompletedExceptionally()) {
            checkpoint = last.join().checkpoint();
            received++;
            last = null;
        }
    }
}
