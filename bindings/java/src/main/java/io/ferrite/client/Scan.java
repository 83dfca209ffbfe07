package io.ferrite.client;

import java.util.Iterator;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.concurrent.CompletableFuture;

/**
 * A scan in progress: iterate over its pairs, or read pages with futures. After an error, the next read resumes at the same
 * position. Close it unless it was read to the end.
 */
public final class Scan extends Held implements Iterator<Pair> {
    /** Keeps the source reachable, because the garbage collector rolls back an unreachable transaction. */
    private final Held source;
    private Iterator<Pair> page = List.<Pair>of().iterator();
    private boolean ended;

    Scan(long handle, Held source) {
        super(handle);
        this.source = source;
    }

    /**
     * Reads up to {@code pairsMax} pairs, or about 1 MiB if it is 0. The page is empty at the end. Cancelling the future may skip
     * pairs.
     */
    public CompletableFuture<List<Pair>> nextPage(int pairsMax) {
        return start(Op.NEXT, Args.begin().u32(pairsMax), Shape.PAIRS);
    }

    /**
     * Throws a {@link FerriteException} wrapped in an {@link IllegalStateException}, because iterators cannot throw checked
     * exceptions.
     */
    @Override
    public boolean hasNext() {
        while (!page.hasNext() && !ended) {
            try {
                List<Pair> pairs = run(Op.NEXT, Args.begin().u32(0), Shape.PAIRS);
                ended = pairs.isEmpty();
                page = pairs.iterator();
            } catch (FerriteException error) {
                throw new IllegalStateException(error);
            }
        }
        if (ended) {
            close();
        }
        return !ended;
    }

    @Override
    public Pair next() {
        if (!hasNext()) {
            throw new NoSuchElementException();
        }
        return page.next();
    }
}
