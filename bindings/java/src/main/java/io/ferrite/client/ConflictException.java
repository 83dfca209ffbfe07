package io.ferrite.client;

/** The transaction lost a race against another, and has not committed. Run it again. */
public final class ConflictException extends FerriteException {
    static final String REASON = "conflict";

    private static final long serialVersionUID = 1;

    ConflictException(Kind kind, String message, String hint, boolean retryable, byte[] key, long receipt) {
        super(kind, message, hint, retryable, key, receipt, null, REASON);
    }
}
