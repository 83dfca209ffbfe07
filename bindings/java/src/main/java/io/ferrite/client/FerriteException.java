package io.ferrite.client;

/** A call failed. A failed future has this as its cause. */
public sealed class FerriteException extends Exception permits ConflictException {
    private static final long serialVersionUID = 1;

    private final Kind kind;
    private final String hint;
    private final boolean retryable;
    private final transient byte[] key;
    private final String token;
    private final String reason;
    /** Identifies a rejected write within its transaction, and is otherwise 0. */
    private final transient long receipt;
    /** The handle of that transaction, until the program has seen this exception. */
    private transient volatile long transaction;

    FerriteException(
            Kind kind, String message, String hint, boolean retryable, byte[] key, long receipt, String token, String reason) {
        super(message + " (hint: " + hint + ")");
        this.kind = kind;
        this.hint = hint;
        this.retryable = retryable;
        this.key = key;
        this.receipt = receipt;
        this.token = token;
        this.reason = reason;
    }

    /** Names the handle whose call failed. */
    void setSource(long handle) {
        transaction = receipt == 0 ? 0 : handle;
    }

    /** Records that the program has seen this exception. If it rejects a write, the transaction can then commit without it. */
    void acknowledge() {
        long handle = transaction;
        if (handle != 0) {
            Calls.now(handle, Op.ACKNOWLEDGE, Args.begin().u64(receipt));
            transaction = 0;
        }
    }

    public Kind kind() {
        acknowledge();
        return kind;
    }

    /** A code for the cause, such as {@code conflict} or {@code no_space}, or null. Unlike the message, it is stable. */
    public String reason() {
        return reason;
    }

    /** Advice on how to handle the error. */
    public String hint() {
        acknowledge();
        return hint;
    }

    /** Whether the call can be retried. A transaction must be retried from its beginning. */
    public boolean isRetryable() {
        acknowledge();
        return retryable;
    }

    /** The key that caused the error, or null. */
    public byte[] key() {
        acknowledge();
        return key == null ? null : key.clone();
    }

    /**
     * The argument for {@link TxnClient#outcome} if a commit, {@code run} or {@code apply} ended as {@link Kind#UNDETERMINED}, or
     * else null. It contains one of the transaction's keys.
     */
    public String token() {
        return token;
    }
}
