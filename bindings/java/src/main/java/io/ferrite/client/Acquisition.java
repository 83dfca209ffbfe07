package io.ferrite.client;

import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;

/**
 * The future of a lock. It releases a lease that the program can no longer receive, and would therefore never release. In {@code
 * lockAsync(...).thenCompose(work).orTimeout(...)}, for example, the timeout ends only the stage, and {@code work} is not called.
 */
final class Acquisition extends Guarded<Lease> {
    /** The stages that depend directly on this future. */
    private final List<CompletableFuture<?>> stages = new CopyOnWriteArrayList<>();

    private Acquisition() {}

    static Acquisition of(CompletableFuture<Lease> call) {
        Acquisition acquisition = new Acquisition();
        acquisition.stages.remove(acquisition.whenComplete((lease, error) -> call.cancel(false)));
        call.whenComplete(acquisition::end);
        return acquisition;
    }

    @Override
    public <U> CompletableFuture<U> newIncompleteFuture() {
        CompletableFuture<U> stage = super.newIncompleteFuture();
        stages.add(stage);
        return stage;
    }

    /** The purpose of a copy is that its end does not affect the original. */
    @Override
    public CompletableFuture<Lease> copy() {
        CompletableFuture<Lease> copy = super.copy();
        stages.remove(copy);
        return copy;
    }

    private void end(Lease lease, Throwable error) {
        if (error != null) {
            completeExceptionally(error);
            return;
        }
        if (!stages.isEmpty() && stages.stream().allMatch(CompletableFuture::isDone)) {
            cancel(false);
        }
        if (!complete(lease)) {
            lease.releaseAsync();
        }
    }
}
