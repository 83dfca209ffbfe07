package io.ferrite.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

/**
 * The future of a call, or a stage that depends on it. It throws if the completion thread waits for it, which would block all
 * calls permanently.
 */
class Guarded<T> extends CompletableFuture<T> {
    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return new Guarded<>();
    }

    @Override
    public T join() {
        Calls.checkMayWait(this);
        return super.join();
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        Calls.checkMayWait(this);
        return super.get();
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        Calls.checkMayWait(this);
        return super.get(timeout, unit);
    }
}
