package io.ferrite.client;

import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;

/**
 * Starts calls and completes their futures. One daemon thread, the completion thread, drives the calls and fetches their results
 * in batches. No native thread therefore enters the JVM, and the library holds no reference to a Java object. Calls that
 * callbacks start on the completion thread are submitted together.
 */
final class Calls {
    private static final ConcurrentHashMap<Long, Call<?>> UNDER_WAY = new ConcurrentHashMap<>();
    private static final AtomicLong LAST = new AtomicLong();
    private static final Thread ENDS = new Thread(Calls::complete, "ferrite-ends");

    static {
        ENDS.setDaemon(true);
        ENDS.start();
    }

    private Calls() {}

    /** Starts an operation that needs no handle. {@code shape} converts its reply to the public type. */
    static <T> CompletableFuture<T> start(int operation, Args args, Function<Object, T> shape) {
        return start(null, 0, operation, false, args, shape);
    }

    /** Starts an operation on the handle that {@code owner} holds. A quick operation usually completes without waiting. */
    static <T> CompletableFuture<T> start(Held owner, long handle, int operation, boolean isQuick, Args args, Function<Object, T> shape) {
        long id = LAST.incrementAndGet();
        Call<T> call = new Call<>(id, owner, owner != null && owner.isWrite(operation), shape);
        UNDER_WAY.put(id, call);
        if (call.pending != null) {
            call.pending.add(call);
        }
        if (isCompletionThread() && !isQuick) {
            Together.add(handle, operation, args, call);
            return call;
        }
        if (call.pending != null && owner.isBatched) {
            // A transaction's calls must reach the library in the order in which they were started.
            handOver();
        }
        submit(handle, operation, id, args);
        return call;
    }

    private static void submit(long handle, int operation, long id, Args args) {
        byte[] ended = Native.submit(handle, (byte) operation, id, args.buffer(), args.length());
        args.release();
        if (ended != null) {
            finish(new Frame(ended));
        }
    }

    /** Runs an operation that never waits and whose result is not needed. */
    static void now(long handle, int operation, Args args) {
        handOver();
        Native.submit(handle, (byte) operation, 0, args.buffer(), args.length());
        args.release();
    }

    static boolean isCompletionThread() {
        return Thread.currentThread() == ENDS;
    }

    /** Throws if this is the completion thread and {@code future} is pending, because only that thread could complete it. */
    static void checkMayWait(Future<?> future) {
        if (isCompletionThread() && !future.isDone()) {
            throw new IllegalStateException("a callback must not block on another call: use thenCompose, or a callback with an executor");
        }
    }

    /** Runs an operation to completion on this thread. An interrupt cancels it, and the thread stays interrupted. */
    static <T> T run(long handle, int operation, Args args, Function<Object, T> shape) throws FerriteException {
        // This call may depend on calls that are not submitted yet.
        handOver();
        boolean isCancelled = Native.isInterrupted() && !isCleanup(operation);
        if (Thread.currentThread().isVirtual() && !isCancelled) {
            return park(handle, operation, args, shape);
        }
        Frame frame = new Frame(Native.call(handle, (byte) operation, args.buffer(), args.length(), isCancelled));
        args.release();
        frame.enter();
        return shape.apply(frame.reply());
    }

    /** Like {@link #run}, for a virtual thread, which would keep its carrier if it waited in native code. */
    private static <T> T park(long handle, int operation, Args args, Function<Object, T> shape) throws FerriteException {
        Call<T> call = new Call<>(LAST.incrementAndGet(), null, false, shape);
        UNDER_WAY.put(call.id, call);
        submit(handle, operation, call.id, args);
        try {
            call.get();
        } catch (InterruptedException _) {
            Thread.currentThread().interrupt();
            if (!isCleanup(operation)) {
                // The call still ends with one frame, so a result that came first is not lost.
                Native.cancel(call.id);
            }
        } catch (ExecutionException _) {
            // The join reports it.
        }
        try {
            return call.join();
        } catch (CompletionException error) {
            // The trace would show the completion thread.
            Throwable cause = error.getCause().fillInStackTrace();
            switch (cause) {
                case FerriteException failure -> throw failure;
                case RuntimeException unchecked -> throw unchecked;
                default -> throw (Error) cause;
            }
        }
    }

    /** Interrupted threads need these operations too. */
    private static boolean isCleanup(int operation) {
        return operation == Op.ROLLBACK || operation == Op.RELEASE;
    }

    private static void complete() {
        // If the library cannot be loaded, this throws and ends the thread.
        Native.handles();
        while (true) {
            try {
                finish(new Frame(Native.poll()));
                Together.submit();
            } catch (Throwable error) {
                // This is usually an OutOfMemoryError. The thread must continue, or no call would complete again.
                Thread.currentThread().getUncaughtExceptionHandler().uncaughtException(Thread.currentThread(), error);
            }
        }
    }

    /** Completes the future of each call in the frames. */
    private static void finish(Frame frame) {
        while (frame.hasMore()) {
            Call<?> call = UNDER_WAY.remove(frame.enter());
            try {
                Object reply = frame.reply();
                call.end(reply);
            } catch (Throwable error) {
                call.fail(error);
            }
            if (call.pending != null) {
                call.pending.remove(call);
            }
            frame.leave();
        }
    }

    /** Submits the calls that callbacks have started. A thread that those callbacks woke may depend on them. */
    static void handOver() {
        Together.submit();
    }

    /** Returns the number of calls in flight. */
    static int underWay() {
        return UNDER_WAY.size();
    }

    /** The calls that were started on the completion thread and are not submitted yet. */
    private static final class Together {
        private static final int MOST = 256;
        private static final Args OPERATIONS = new Args();
        private static final List<Call<?>> CALLS = new ArrayList<>();

        static synchronized void add(long handle, int operation, Args args, Call<?> call) {
            OPERATIONS.operation(handle, operation, call.id, args);
            CALLS.add(call);
            call.setBatched(true);
            if (CALLS.size() >= MOST) {
                submit();
            }
        }

        static synchronized void submit() {
            if (CALLS.isEmpty()) {
                return;
            }
            Native.submitAll(OPERATIONS.buffer(), OPERATIONS.length());
            // Clear first: the following code may run out of memory, and no operation may be submitted twice.
            OPERATIONS.clear();
            // The library ignored cancellations that came before the submission.
            CALLS.forEach(call -> call.setBatched(false));
            CALLS.stream().filter(call -> call.isStopped).forEach(call -> Native.cancel(call.id));
            CALLS.clear();
        }
    }

    /** A future whose cancellation reaches the request. */
    private static final class Call<T> extends Guarded<T> {
        private final long id;
        /** Keeps the garbage collector from freeing the handle before the call is submitted. */
        private final Held owner;
        private final Set<Future<?>> pending;
        private final boolean isWrite;
        private final Function<Object, T> shape;
        private volatile boolean isStopped;

        Call(long id, Held owner, boolean isWrite, Function<Object, T> shape) {
            this.id = id;
            this.owner = owner;
            this.pending = owner == null ? null : owner.pending();
            this.isWrite = isWrite;
            this.shape = shape;
        }

        void end(Object reply) {
            T result = shape.apply(reply);
            // The program has stopped waiting, so it would never release this lock.
            if (!complete(result) && result instanceof Lease lease) {
                lease.releaseAsync();
            }
        }

        void fail(Throwable error) {
            super.completeExceptionally(error);
        }

        void setBatched(boolean isBatched) {
            if (owner != null) {
                owner.isBatched = isBatched;
            }
        }

        @Override
        public boolean cancel(boolean mayInterrupt) {
            boolean cancelled = super.cancel(mayInterrupt);
            if (cancelled) {
                stop();
            }
            return cancelled;
        }

        /** A write or lock is also cancelled by {@code orTimeout}, so that later calls do not wait for it. */
        @Override
        public boolean completeExceptionally(Throwable error) {
            boolean completed = super.completeExceptionally(error);
            if (completed && isWrite) {
                stop();
            }
            return completed;
        }

        private void stop() {
            isStopped = true;
            Native.cancel(id);
        }
    }
}
