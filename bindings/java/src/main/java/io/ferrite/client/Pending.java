package io.ferrite.client;

import java.util.HashMap;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/**
 * The asynchronous calls of a transaction whose dependent stages have not run yet. Such a stage may still write. The library
 * therefore holds a commit back until they have run, and fails it if one of them makes another call.
 */
final class Pending {
    private final long handle;
    /** The operation of each call. */
    private final Map<CompletableFuture<?>, Integer> calls = new HashMap<>();
    /** The calls for which a commit is held back. */
    private final Set<CompletableFuture<?>> awaited = new HashSet<>();
    private boolean areForbidden;

    Pending(long handle) {
        this.handle = handle;
    }

    /** Selects the rule of {@link Txn}: a commit is never held back, and fails if a call has not completed. */
    synchronized void forbidAtCommit() {
        areForbidden = true;
    }

    synchronized void add(CompletableFuture<?> call, int operation) {
        if (operation != Op.COMMIT) {
            calls.put(call, operation);
        }
    }

    /** Records that a call has completed, and that its stages have run. */
    synchronized void remove(CompletableFuture<?> call) {
        calls.remove(call);
        if (awaited.remove(call) && awaited.isEmpty()) {
            Calls.now(handle, Op.RESUME, Args.begin());
        }
    }

    /**
     * Prepares the commit that this thread starts next.
     *
     * @param hasReturned whether the function that owns the transaction has ended. A read that is still awaited then belongs to
     *     unfinished work, however long that takes to make its next call
     * @param blocks whether this thread waits for the commit
     */
    synchronized void beforeCommit(boolean hasReturned, boolean blocks) {
        if (areForbidden) {
            if (!calls.keySet().stream().allMatch(CompletableFuture::isDone)) {
                Calls.now(handle, Op.FAIL_IN_FLIGHT, Args.begin());
            }
            return;
        }
        boolean isInStage = Calls.isCompletionThread();
        boolean isUnfinished = false;
        for (Map.Entry<CompletableFuture<?>, Integer> entry : calls.entrySet()) {
            CompletableFuture<?> call = entry.getKey();
            boolean hasStages = call.getNumberOfDependents() > 0;
            isUnfinished |= hasReturned && hasStages && !call.isDone() && isRead(entry.getValue());
            // The stages of a completed call are running now. On the completion thread, the commit is one of them.
            if (call.isDone() ? !isInStage : hasStages) {
                awaited.add(call);
            }
        }
        if (!awaited.isEmpty()) {
            // A running stage may have started a call, and not yet added the next stage to it.
            awaited.addAll(calls.keySet());
        }
        // No stage can run while the completion thread blocks.
        isUnfinished |= isInStage && blocks && !awaited.isEmpty();
        if (isUnfinished || !awaited.isEmpty()) {
            Calls.now(handle, Op.HOLD, Args.begin().flag(isUnfinished));
        }
    }

    private static boolean isRead(int operation) {
        return switch (operation) {
            case Op.GET, Op.GET_ENTRY, Op.BATCH_GET, Op.GET_FOR_UPDATE, Op.BATCH_GET_FOR_UPDATE, Op.NEXT -> true;
            default -> false;
        };
    }
}
