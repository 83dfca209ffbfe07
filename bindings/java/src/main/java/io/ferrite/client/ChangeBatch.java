package io.ferrite.client;

import java.util.List;

/**
 * Whole transactions in commit order. A batch without changes reports progress.
 *
 * @param checkpoint pass it to {@link WatchOptions#after(String)} to resume; null in all batches of a snapshot but the last
 * @param checkpointTs every change up to this timestamp has been delivered; 0 if there is no checkpoint
 * @param snapshot whether these are initial values
 */
public record ChangeBatch(List<Change> changes, String checkpoint, long checkpointTs, boolean snapshot) {}
