package io.ferrite.client;

/** The transaction lost a race against another, and has not committed. Run it again. */
public final class ConflictException extends FerriteException {
    private static final long serialVersionUID = 1;

    ConflictException(String message, String hint, boolean retryable, byte[] key) {
        super(Kind.CONFLICT, message, hint, retryable, key, null, "conflict");
    }
}
