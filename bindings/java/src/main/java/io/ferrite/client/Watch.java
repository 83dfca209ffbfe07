package io.ferrite.client;

import java.util.concurrent.CompletableFuture;

/**
 * The changes of a range, without gaps or duplicates. Read one batch at a time. A read that is cancelled, interrupted or timed out
 * loses nothing, and any other error ends the watch. Closing it or its client fails a pending read with {@link Kind#CLOSED}.
 */
public final class Watch extends Held {
    /** The number of batches before {@link #last}, and the checkpoint after them. */
    private long received;
    private String checkpoint;
    private long checkpointTs;
    /** The last read. Its batch counts as received only if the program got it. */
    private Read<ChangeBatch> last;

    Watch(Object reply) {
        super(((Frame.Watching) reply).handle());
        checkpoint = ((Frame.Watching) reply).checkpoint();
        checkpointTs = ((Frame.Watching) reply).checkpointTs();
    }

    /** Handles the batches of a watch. */
    public interface Listener<E extends Exception> {
        /** Returns false to stop. */
        boolean onBatch(ChangeBatch batch) throws E;
    }

    /** Waits for the next batch, without a deadline. */
    public ChangeBatch next() throws FerriteException, InterruptedException {
        return read().await();
    }

    /** Waits for the next batch, without a deadline. An earlier read that is still pending is cancelled. */
    public CompletableFuture<ChangeBatch> nextAsync() {
        return read();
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

    /** Returns the checkpoint of the last batch. Before the first, it is that of the start, or null if a snapshot comes first. */
    public synchronized String checkpoint() {
        ChangeBatch batch = lastReceived();
        return batch == null ? checkpoint : batch.checkpoint();
    }

    /** Returns the timestamp of {@link #checkpoint}, or 0 if there is none. */
    public synchronized long checkpointTs() {
        ChangeBatch batch = lastReceived();
        return batch == null ? checkpointTs : batch.checkpointTs();
    }

    private synchronized Read<ChangeBatch> read() {
        if (last != null) {
            last.cancel(true);
            ChangeBatch batch = lastReceived();
            if (batch != null) {
                checkpoint = batch.checkpoint();
                checkpointTs = batch.checkpointTs();
                received++;
            } else if (last.data() != null) {
                last.withdraw();
            }
        }
        Read<ChangeBatch> read = new Read<>();
        last = read;
        CompletableFuture<ChangeBatch> call = start(Op.NEXT_BATCH, Args.begin().u64(received), reply -> (ChangeBatch) reply);
        call.whenComplete((batch, error) -> {
            if (error != null) {
                read.completeExceptionally(error);
            } else if (claim(read, batch)) {
                read.deliver();
            }
        });
        read.cancelAfterwards(call);
        return read;
    }

    /** Holds the lock, so that {@link #read} never sees a read that is claimed but has no batch yet. */
    private synchronized boolean claim(Read<ChangeBatch> read, ChangeBatch batch) {
        return read.claim(batch);
    }

    private ChangeBatch lastReceived() {
        return last == null || last.isAbandoned() ? null : last.data();
    }
}
