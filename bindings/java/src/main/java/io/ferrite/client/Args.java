package io.ferrite.client;

import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.Collection;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;

/**
 * The encoded arguments of a call. They are in a direct buffer, which the library reads without a copy on the heap. Each platform
 * thread has one, and must submit its arguments before it begins the next ones. Virtual threads are too many for that, and borrow one.
 */
final class Args {
    private static final int KEPT_BYTES = 1 << 20;
    private static final ThreadLocal<Args> OWN = ThreadLocal.withInitial(Args::new);
    private static final Queue<Args> SPARE = new ConcurrentLinkedQueue<>();

    private ByteBuffer buffer = direct(4096);

    private static ByteBuffer direct(int bytes) {
        return ByteBuffer.allocateDirect(bytes).order(ByteOrder.LITTLE_ENDIAN);
    }

    /** Clears and returns this thread's arguments. */
    static Args begin() {
        Args args = Thread.currentThread().isVirtual() ? SPARE.poll() : OWN.get();
        return args == null ? new Args() : args.clear();
    }

    /** Returns borrowed arguments once the library has read them. */
    void release() {
        if (Thread.currentThread().isVirtual()) {
            SPARE.add(clear());
        }
    }

    /** Clears the arguments, even if there is no memory to replace a large buffer with a small one. */
    Args clear() {
        buffer.clear();
        if (buffer.capacity() > KEPT_BYTES) {
            buffer = direct(4096);
        }
        return this;
    }

    private void room(int bytes) {
        if (buffer.remaining() < bytes) {
            ByteBuffer larger = direct(Math.max(2 * buffer.capacity(), Math.addExact(buffer.position(), bytes)));
            larger.put(buffer.flip());
            buffer = larger;
        }
    }

    Args bytes(byte[] bytes) {
        room(Math.addExact(4, bytes.length));
        buffer.putInt(bytes.length).put(bytes);
        return this;
    }

    Args optional(byte[] bytes) {
        return bytes == null ? flag(false) : flag(true).bytes(bytes);
    }

    Args text(String text) {
        return bytes(Codec.utf8(text));
    }

    Args flag(boolean flag) {
        return u8(flag ? 1 : 0);
    }

    Args u8(int number) {
        room(1);
        buffer.put((byte) number);
        return this;
    }

    Args u32(int number) {
        room(4);
        buffer.putInt(number);
        return this;
    }

    Args u64(long number) {
        room(8);
        buffer.putLong(number);
        return this;
    }

    /** Encodes keys as the first argument. The collection may use the client to produce them, so they are copied first. */
    Args keys(Collection<byte[]> keys) {
        byte[][] all = keys.toArray(new byte[0][]);
        clear().u32(all.length);
        for (byte[] key : all) {
            bytes(key);
        }
        return this;
    }

    /** Encodes pairs as the first argument, like {@link #keys}. */
    Args pairs(Collection<Pair> pairs) {
        Pair[] all = pairs.toArray(new Pair[0]);
        clear().u32(all.length);
        for (Pair pair : all) {
            bytes(pair.key()).bytes(pair.value());
        }
        return this;
    }

    /** Encodes the checks and mutations of {@code apply} as the first arguments, like {@link #keys}. */
    Args batch(List<Check> checks, List<Mutation> mutations) {
        List<Check> allChecks = List.copyOf(checks);
        List<Mutation> allMutations = List.copyOf(mutations);
        clear().u32(allChecks.size());
        allChecks.forEach(check -> check.encode(this));
        u32(allMutations.size());
        allMutations.forEach(mutation -> mutation.encode(this));
        return this;
    }

    Args expiry(Expiry expiry) {
        return u8(expiry.type().ordinal()).u64(expiry.millis());
    }

    /** Encodes a range. A null start or end is unbounded. */
    Args range(byte[] start, byte[] end) {
        return bytes(start == null ? new byte[0] : start).bytes(end == null ? new byte[0] : end);
    }

    /** Appends an operation and its arguments to a batch. */
    Args operation(long handle, int operation, long id, Args args) {
        // Reserve all the space first. If memory ran out midway, the partial operation would corrupt the following ones.
        room(21 + args.length());
        u64(handle);
        buffer.put((byte) operation);
        u64(id).u32(args.length());
        buffer.put(args.buffer.duplicate().flip());
        return this;
    }

    ByteBuffer buffer() {
        return buffer;
    }

    int length() {
        return buffer.position();
    }
}
