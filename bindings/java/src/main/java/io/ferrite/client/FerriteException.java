package io.ferrite.client;

/** A call failed. A failed future has this as its cause. */
public sealed class FerriteException extends Exception permits CheckFailedException, ConflictException {
    private static final long serialVersionUID = 1;

    private final Kind kind;
    private final String hint;
    private final boolean retryable;
    private final transient byte[] key;
    private final String token;
    private final String reason;

    FerriteException(Kind kind, String message, String hint, boolean retryable, byte[] key, String token, String reason) {
        super(message + " (hint: " + hint + ")");
        this.kind = kind;
        this.hint = hint;
        this.retryable = retryable;
        this.key = key;
        this.token = token;
        this.reason = reason;
    }

    public Kind kind() {
        return kind;
    }

    /** A code for the cause, such as {@code conflict} or {@code no_space}, or null. Unlike the message, it is stable. */
    public String reason() {
        return reason;
    }

    /** Advice on how to handle the error. */
    public String hint() {
        return hint;
    }

    /** Whether the call can be retried. A transaction must be retried from its beginning. */
    public boolean isRetryable() {
        return retryable;
    }

    /** The key that caused the error, or null. */
    public byte[] key() {
        return key == null ? null : key.clone();
    }

    /**
     * The argument for {@link Database#outcome} if a commit, {@code run} or {@code apply} ended as {@link Kind#UNDETERMINED}, or
     * else null. It contains one of the transaction's keys.
     */
    public String token() {
        return token;
    }
}
