package io.ferrite.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.function.Function;

/**
 * A scan in progress: iterate over its items, or read pages with futures. After an error, a timeout, an interrupt or a
 * cancellation, the next read resumes at the same position. Close it unless it was read to the end.
 */
public abstract sealed class Cursor<T> extends Held implements Iterator<T> permits Scan, EntryScan {
    /** Keeps the source reachable, because the garbage collector rolls back an unreachable transaction. */
    private final Held source;
    private final Function<Object, List<T>> shape;
    /** The items that were fetched but not delivered. This field and the following ones are guarded by {@code this}. */
    private final Deque<T> kept = new ArrayDeque<>();
    private final Deque<Waiting<T>> waiting = new ArrayDeque<>();
    /** The last read that got a page. */
    private Read<List<T>> last;
    /** A request to the library is never cancelled, because its page could be lost. */
    private boolean isFetching;
    private boolean isEnded;

    private record Waiting<T>(Read<List<T>> read, int itemsMax) {}

    Cursor(long handle, Held source, Function<Object, List<T>> shape) {
        super(handle);
        this.source = source;
        this.shape = shape;
    }

    @Override
    boolean isQuick(int operation) {
        // A batched read could be overtaken by a later write of its transaction.
        return true;
    }

    @Override
    Set<Future<?>> pending() {
        return source.pending();
    }

    /** Reads up to {@code itemsMax} items, or about 1 MiB if it is 0. The page is empty at the end. */
    public CompletableFuture<List<T>> nextPage(int itemsMax) {
        return read(itemsMax);
    }

    /**
     * Throws a {@link FerriteException} wrapped in an {@link IllegalStateException}, because iterators cannot throw checked
     * exceptions. After an interrupt, the cause is that exception or an {@link InterruptedException}.
     */
    @Override
    public boolean hasNext() {
        boolean mustQueue;
        synchronized (this) {
            reclaim();
            if (!kept.isEmpty() || isEnded) {
                return !kept.isEmpty();
            }
            mustQueue = isFetching;
        }
        List<T> items;
        try {
            items = mustQueue ? read(0).await() : run(Op.NEXT, Args.begin().u32(0), shape);
        } catch (FerriteException error) {
            throw new IllegalStateException(error);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException(interrupted);
        }
        synchronized (this) {
            putBack(items);
            isEnded |= items.isEmpty();
        }
        if (items.isEmpty()) {
            close();
        }
        return !items.isEmpty();
    }

    @Override
    public T next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        synchronized (this) {
            return kept.remove();
        }
    }

    /** Reads the remaining items, and closes the scan. */
    public List<T> toList() throws FerriteException {
        List<T> items = new ArrayList<>();
        try (this) {
            forEachRemaining(items::add);
        } catch (IllegalStateException error) {
            if (error.getCause() instanceof FerriteException failure) {
                throw failure;
            }
            throw error;
        }
        return items;
    }

    private Read<List<T>> read(int itemsMax) {
        Read<List<T>> read = new Read<>();
        synchronized (this) {
            reclaim();
            waiting.add(new Waiting<>(read, itemsMax));
        }
        serve();
        return read;
    }

    /** Withdraws the reads that the program no longer waits for, and takes back the page of the last one. */
    private void reclaim() {
        if (last != null && last.isAbandoned()) {
            putBack(last.data());
            last.withdraw();
        }
        last = null;
        if (!waiting.isEmpty()) {
            List.copyOf(waiting).stream().map(next -> next.read).filter(Read::isAbandoned).forEach(Read::withdraw);
        }
    }

    private void putBack(List<T> items) {
        for (int at = items.size() - 1; at >= 0; at--) {
            kept.addFirst(items.get(at));
        }
    }

    /** Completes the waiting reads in order, and fetches a page when the kept items run out. */
    private void serve() {
        while (true) {
            Waiting<T> first;
            boolean mustFetch;
            synchronized (this) {
                waiting.removeIf(next -> next.read.isDone());
                first = waiting.peek();
                mustFetch = kept.isEmpty() && !isEnded;
                if (first == null || (mustFetch && isFetching)) {
                    return;
                }
                isFetching |= mustFetch;
                if (!mustFetch && !claimPage(waiting.remove())) {
                    continue;
                }
            }
            if (mustFetch) {
                Calls.handOver();
                start(Op.NEXT, Args.begin().u32(first.itemsMax), shape).whenComplete(this::onFetched);
                return;
            }
            first.read.deliver();
        }
    }

    private boolean claimPage(Waiting<T> first) {
        List<T> page = new ArrayList<>();
        while (!kept.isEmpty() && (first.itemsMax <= 0 || page.size() < first.itemsMax)) {
            page.add(kept.remove());
        }
        if (!first.read.claim(page)) {
            putBack(page);
            return false;
        }
        last = first.read;
        return true;
    }

    private void onFetched(List<T> items, Throwable error) {
        Waiting<T> failed = null;
        synchronized (this) {
            isFetching = false;
            if (error == null) {
                kept.addAll(items);
                isEnded = items.isEmpty();
            } else {
                waiting.removeIf(next -> next.read.isDone());
                failed = waiting.poll();
            }
        }
        if (failed != null) {
            failed.read.completeExceptionally(error);
        }
        serve();
    }
}
