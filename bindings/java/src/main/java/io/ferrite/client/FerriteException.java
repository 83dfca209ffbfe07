package io.ferrite.client;

/** A call failed. A failed future has this as its cause. */
public final class FerriteException extends Exception {
    private static final long serialVersionUID = 1;

    private final Kind kind;
    private final String hint;
    private final boolean retryable;
    private final transient byte[] key;

    FerriteException(Kind kind, String message, String hint, boolean retryable, byte[] key) {
        super(message + " (hint: " + hint + ")");
        this.kind = kind;
        this.hint = hint;
        this.retryable = retryable;
        this.key = key;
    }

    public Kind kind() {
        return kind;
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
}
