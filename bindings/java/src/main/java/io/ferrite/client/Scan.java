package io.ferrite.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;

/**
 * A scan in progress: iterate over its pairs, or read pages with futures. After an error, a timeout, an interrupt or a
 * cancellation, the next read resumes at the same position. Close it unless it was read to the end.
 */
public final class Scan extends Held implements Iterator<Pair> {
    /** Keeps the source reachable, because the garbage collector rolls back an unreachable transaction. */
    private final Held source;
    /** The pairs that were fetched but not delivered. This field and the following ones are guarded by {@code this}. */
    private final Deque<Pair> kept = new ArrayDeque<>();
    private final Deque<Waiting> waiting = new ArrayDeque<>();
    /** The last read that got a page. */
    private Read<List<Pair>> last;
    /** A request to the library is never cancelled, because its page could be lost. */
    private boolean isFetching;
    private boolean isEnded;

    private record Waiting(Read<List<Pair>> read, int pairsMax) {}

    Scan(long handle, Held source) {
        super(handle);
        this.source = source;
    }

    @Override
    boolean isQuick(int operation) {
        // A batched read could be overtaken by a later write of its transaction.
        return true;
    }

    /** Reads up to {@code pairsMax} pairs, or about 1 MiB if it is 0. The page is empty at the end. */
    public CompletableFuture<List<Pair>> nextPage(int pairsMax) {
        return read(pairsMax);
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
        List<Pair> pairs;
        try {
            pairs = mustQueue ? read(0).await() : run(Op.NEXT, Args.begin().u32(0), Shape.PAIRS);
        } catch (FerriteException error) {
            throw new IllegalStateException(error);
        } catch (InterruptedException interrupted) {
            Thread.currentThread().interrupt();
            throw new IllegalStateException(interrupted);
        }
        synchronized (this) {
            putBack(pairs);
            isEnded |= pairs.isEmpty();
        }
        if (pairs.isEmpty()) {
            close();
        }
        return !pairs.isEmpty();
    }

    @Override
    public Pair next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        synchronized (this) {
            return kept.remove();
        }
    }

    private Read<List<Pair>> read(int pairsMax) {
        Read<List<Pair>> read = new Read<>();
        synchronized (this) {
            reclaim();
            waiting.add(new Waiting(read, pairsMax));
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
            List.copyOf(waiting).stream().map(Waiting::read).filter(Read::isAbandoned).forEach(Read::withdraw);
        }
    }

    private void putBack(List<Pair> pairs) {
        for (int at = pairs.size() - 1; at >= 0; at--) {
            kept.addFirst(pairs.get(at));
        }
    }

    /** Completes the waiting reads in order, and fetches a page when the kept pairs run out. */
    private void serve() {
        while (true) {
            Waiting first;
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
                start(Op.NEXT, Args.begin().u32(first.pairsMax), Shape.PAIRS).whenComplete(this::onFetched);
                return;
            }
            first.read.deliver();
        }
    }

    private boolean claimPage(Waiting first) {
        List<Pair> page = new ArrayList<>();
        while (!kept.isEmpty() && (first.pairsMax <= 0 || page.size() < first.pairsMax)) {
            page.add(kept.remove());
        }
        if (!first.read.claim(page)) {
            putBack(page);
            return false;
        }
        last = first.read;
        return true;
    }

    private void onFetched(List<Pair> pairs, Throwable error) {
        Waiting failed = null;
        synchronized (this) {
            isFetching = false;
            if (error == null) {
                kept.addAll(pairs);
                isEnded = pairs.isEmpty();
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
