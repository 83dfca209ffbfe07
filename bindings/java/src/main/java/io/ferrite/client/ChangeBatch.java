package io.ferrite.client;

import java.util.List;

/**
 * Whole transactions in commit order. A batch without changes reports progress.
 *
 * @param checkpoint every change up to this timestamp has been delivered; pass it to {@link WatchOptions#after} to resume
 * @param snapshot whether these are initial values; the checkpoint is 0 in all such batches but the last
 */
public record ChangeBatch(List<Change> changes, long checkpoint, boolean snapshot) {}
