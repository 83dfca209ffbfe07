package io.ferrite.client;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.OptionalLong;

/** Decodes the results of calls; see bindings/core/src/packed/codec.rs. */
final class Frame {
    private final ByteBuffer bytes;
    private int end;

    Frame(byte[] bytes) {
        this.bytes = ByteBuffer.wrap(bytes).order(ByteOrder.LITTLE_ENDIAN);
    }

    boolean hasMore() {
        return bytes.hasRemaining();
    }

    /** Enters the next frame, and returns its call ID. */
    long enter() {
        int length = bytes.getInt();
        end = bytes.position() + length;
        return bytes.getLong();
    }

    /** Skips the rest of the current frame. */
    void leave() {
        bytes.position(end);
    }

    /** Decodes the current frame as a record of this package, a value, a list, a number or null. */
    Object reply() throws FerriteException {
        int status = bytes.get();
        if (status != 0) {
            throw failure(Kind.of(status));
        }
        int kind = bytes.get();
        switch (kind) {
            case 0:
                return null;
            case 1:
                return optional();
            case 2: {
                int count = bytes.getInt();
                List<Pair> pairs = new ArrayList<>(count);
                for (int at = 0; at < count; at++) {
                    pairs.add(new Pair(take(), take()));
                }
                return pairs;
            }
            case 3:
                return new Swap(bytes.get() != 0, optional());
            case 4: {
                int there = bytes.get();
                long seconds = bytes.getLong();
                return there == 0 ? OptionalLong.empty() : OptionalLong.of(there == 1 ? RawClient.FOREVER : seconds);
            }
            case 5:
                return new Checksum(bytes.getLong(), bytes.getLong(), bytes.getLong());
            case 6: {
                boolean there = bytes.get() != 0;
                long number = bytes.getLong();
                return there ? OptionalLong.of(number) : OptionalLong.empty();
            }
            case 7:
                return new Opened(bytes.getLong());
            case 8:
                return new Watching(bytes.getLong(), optionalText(), bytes.getLong());
            case 9:
                return batch();
            case 10:
                return entries();
            case 11:
                return applied();
            case 12:
                return new Outcome(Outcome.State.values()[bytes.get()], bytes.getLong());
            case 13:
                return bytes.get() != 0;
            case 14:
                return new Acquired(bytes.getLong(), bytes.getLong(), take(), take());
            default:
                throw new IllegalStateException("unknown response type: check that the native library and the jar have the same version");
        }
    }

    private FerriteException failure(Kind kind) {
        String message = text();
        String hint = text();
        boolean retryable = bytes.get() != 0;
        byte[] key = optional();
        String token = optionalText();
        String reason = optionalText();
        return switch (kind) {
            case CONFLICT -> new ConflictException(message, hint, retryable, key);
            case CHECK_FAILED -> new CheckFailedException(message, hint, key, reason, failedCheck());
            default -> new FerriteException(kind, message, hint, retryable, key, token, reason);
        };
    }

    private ChangeBatch batch() {
        String checkpoint = optionalText();
        long checkpointTs = bytes.getLong();
        boolean snapshot = bytes.get() != 0;
        int count = bytes.getInt();
        Change.Kind[] kinds = Change.Kind.values();
        List<Change> changes = new ArrayList<>(count);
        for (int at = 0; at < count; at++) {
            changes.add(new Change(
                    kinds[bytes.get()], take(), take(), take(), optional(), bytes.getLong(), bytes.getLong(), expiry(), bytes.get() != 0));
        }
        return new ChangeBatch(changes, checkpoint, checkpointTs, snapshot);
    }

    private Applied.CheckFailed failedCheck() {
        return new Applied.CheckFailed(bytes.getInt(), Shape.ENTRY.apply(entries()));
    }

    private List<Entry> entries() {
        int count = bytes.getInt();
        List<Entry> entries = new ArrayList<>(count);
        for (int at = 0; at < count; at++) {
            entries.add(new Entry(take(), take(), bytes.getLong(), expiry()));
        }
        return entries;
    }

    private Applied applied() {
        if (bytes.get() == 0) {
            return failedCheck();
        }
        long commitTs = bytes.getLong();
        int count = bytes.getInt();
        List<Long> counters = new ArrayList<>(count);
        for (int at = 0; at < count; at++) {
            counters.add(bytes.getLong());
        }
        return new Applied.Committed(commitTs, counters);
    }

    private Instant expiry() {
        long millis = bytes.getLong();
        // The number is unsigned.
        return millis == 0 ? null : Instant.ofEpochMilli(millis < 0 ? Long.MAX_VALUE : millis);
    }

    private byte[] take() {
        byte[] taken = new byte[bytes.getInt()];
        bytes.get(taken);
        return taken;
    }

    private byte[] optional() {
        return bytes.get() == 0 ? null : take();
    }

    private String text() {
        return new String(take(), StandardCharsets.UTF_8);
    }

    private String optionalText() {
        return bytes.get() == 0 ? null : text();
    }

    /** The handle of a client or transaction. */
    record Opened(long handle) {}

    /** The handle of a lease, its fencing token, and what its key holds. */
    record Acquired(long handle, long token, byte[] key, byte[] stored) {}

    /** The handle of a watch, and its first checkpoint. */
    record Watching(long handle, String checkpoint, long checkpointTs) {}
}
