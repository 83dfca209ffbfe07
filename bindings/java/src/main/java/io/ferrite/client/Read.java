package io.ferrite.client;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The future of a scan's page or a watch's batch. It knows whether the program has received its data, so that the next read can
 * deliver the data again. The program misses the data if it completes the future itself, for example with {@code cancel} or
 * {@code orTimeout}, or if it stops waiting in {@code get} and does not return to the future.
 */
final class Read<T> extends Guarded<T> {
    /** Set by whichever side completes the future. */
    private final AtomicBoolean isClaimed = new AtomicBoolean();
    private volatile boolean isAbandoned;
    /** Whether the program has added a dependent stage, which receives the data whether or not a thread waits. */
    private volatile boolean hasStage;
    private volatile T data;

    /** Reserves the future for {@link #deliver}. Returns false if it was already completed. */
    boolean claim(T data) {
        if (!isClaimed.compareAndSet(false, true)) {
            return false;
        }
        this.data = data;
        return true;
    }

    /** Completes the future with the claimed data. This runs callbacks, so the caller must hold no lock. */
    void deliver() {
        super.complete(data);
    }

    /** Returns the claimed data, or null. */
    T data() {
        return data;
    }

    /** Cancels {@code call} when this future completes. It must be called before the program gets the future. */
    void cancelAfterwards(CompletableFuture<?> call) {
        whenComplete((value, error) -> call.cancel(true));
        hasStage = false;
    }

    /** Returns whether the last wait for this future timed out or was interrupted, and nothing else receives its data. */
    boolean isAbandoned() {
        return isAbandoned && !hasStage;
    }

    /** Cancels the future even if it has completed, because another read delivers its data. */
    void withdraw() {
        isClaimed.set(true);
        obtrudeException(new CancellationException("a later read has replaced this one"));
    }

    /** Blocks for the data. After an interrupt, the next read delivers it. */
    T await() throws FerriteException, InterruptedException {
        try {
            return get();
        } catch (InterruptedException interrupted) {
            cancel(true);
            throw interrupted;
        } catch (ExecutionException error) {
            if (error.getCause() instanceof FerriteException failure) {
                throw failure;
            }
            throw new IllegalStateException(error.getCause());
        }
    }

    @Override
    public boolean complete(T value) {
        return isClaimed.compareAndSet(false, true) && super.complete(value);
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
        return isClaimed.compareAndSet(false, true) && super.completeExceptionally(error);
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
        return isClaimed.compareAndSet(false, true) ? super.cancel(mayInterrupt) : isCancelled();
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        isAbandoned = false;
        try {
            return super.get();
        } catch (InterruptedException | IllegalStateException stopped) {
            isAbandoned = true;
            throw stopped;
        }
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        isAbandoned = false;
        try {
            return super.get(timeout, unit);
        } catch (InterruptedException | TimeoutException | IllegalStateException stopped) {
            isAbandoned = true;
            throw stopped;
        }
    }

    @Override
    public T join() {
        isAbandoned = false;
        return super.join();
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        hasStage = true;
        return super.newIncompleteFuture();
    }
}
