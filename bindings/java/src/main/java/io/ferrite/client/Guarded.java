package io.ferrite.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.function.BiFunction;
import java.util.function.Function;

/**
 * The future of a call, or a stage that depends on it. It throws if the completion thread waits for it, which would block all
 * calls permanently. It also records when its failure reaches the program, because a transaction can commit without a rejected
 * write only after that.
 */
class Guarded<T> extends CompletableFuture<T> {
    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        return new Guarded<>();
    }

    @Override
    public T join() {
        Calls.checkMayWait(this);
        try {
            return super.join();
        } catch (CompletionException error) {
            throw seen(error);
        }
    }

    @Override
    public T get() throws InterruptedException, ExecutionException {
        Calls.checkMayWait(this);
        try {
            return super.get();
        } catch (ExecutionException error) {
            throw seen(error);
        }
    }

    @Override
    public T get(long timeout, TimeUnit unit) throws InterruptedException, ExecutionException, TimeoutException {
        Calls.checkMayWait(this);
        try {
            return super.get(timeout, unit);
        } catch (ExecutionException error) {
            throw seen(error);
        }
    }

    @Override
    public T getNow(T valueIfAbsent) {
        return isDone() ? join() : valueIfAbsent;
    }

    @Override
    public CompletableFuture<T> exceptionally(Function<Throwable, ? extends T> handler) {
        return super.exceptionally(error -> handler.apply(seen(error)));
    }

    @Override
    public CompletableFuture<T> exceptionallyAsync(Function<Throwable, ? extends T> handler) {
        return exceptionallyAsync(handler, defaultExecutor());
    }

    @Override
    public CompletableFuture<T> exceptionallyAsync(Function<Throwable, ? extends T> handler, Executor executor) {
        return super.exceptionallyAsync(error -> handler.apply(seen(error)), executor);
    }

    @Override
    public CompletableFuture<T> exceptionallyCompose(Function<Throwable, ? extends CompletionStage<T>> handler) {
        return super.exceptionallyCompose(error -> handler.apply(seen(error)));
    }

    @Override
    public CompletableFuture<T> exceptionallyComposeAsync(Function<Throwable, ? extends CompletionStage<T>> handler) {
        return exceptionallyComposeAsync(handler, defaultExecutor());
    }

    @Override
    public CompletableFuture<T> exceptionallyComposeAsync(
            Function<Throwable, ? extends CompletionStage<T>> handler, Executor executor) {
        return super.exceptionallyComposeAsync(error -> handler.apply(seen(error)), executor);
    }

    @Override
    public <U> CompletableFuture<U> handle(BiFunction<? super T, Throwable, ? extends U> handler) {
        return super.handle((value, error) -> handler.apply(value, seen(error)));
    }

    @Override
    public <U> CompletableFuture<U> handleAsync(BiFunction<? super T, Throwable, ? extends U> handler) {
        return handleAsync(handler, defaultExecutor());
    }

    @Override
    public <U> CompletableFuture<U> handleAsync(BiFunction<? super T, Throwable, ? extends U> handler, Executor executor) {
        return super.handleAsync((value, error) -> handler.apply(value, seen(error)), executor);
    }

    /** Records that the program receives {@code error}, which may be null or wrap the call's failure. */
    private static <E extends Throwable> E seen(E error) {
        Throwable cause = error instanceof CompletionException || error instanceof ExecutionException ? error.getCause() : error;
        if (cause instanceof FerriteException failure) {
            failure.acknowledge();
        }
        return error;
    }
}
