package io.ferrite.client;

import java.util.ArrayList;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;

/**
 * Whole transactions in commit order. A batch without changes reports progress.
 *
 * @param checkpoint every change up to this timestamp has been delivered; pass it to {@link WatchOptions#after} to resume
 * @param snapshot whether these are initial values; the checkpoint is 0 in all such batches but the last
 */
public record ChangeBatch(List<Change> changes, long checkpoint, boolean snapshot) {
    /**
     * Returns when the value of one of this batch's changes was committed, for {@link Check#commitTs}. That differs from
     * {@link Change#commitTs} only in initial values.
     */
    public long valueTs(Change change) {
        return changes instanceof Changes all ? all.valueTs.getOrDefault(change, change.commitTs()) : change.commitTs();
    }

    /** Carries those timestamps. Another component would break the programs that construct or match the records. */
    @SuppressWarnings("serial")
    static final class Changes extends ArrayList<Change> {
        private final Map<Change, Long> valueTs = new IdentityHashMap<>();

        void append(Change change, long ts) {
            add(change);
            if (ts != change.commitTs()) {
                valueTs.put(change, ts);
            }
        }
    }
}
