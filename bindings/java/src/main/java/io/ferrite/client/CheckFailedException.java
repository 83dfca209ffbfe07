package io.ferrite.client;

/** A check of {@link Database#apply} failed, and no mutation was applied. */
public final class CheckFailedException extends FerriteException {
    private static final long serialVersionUID = 1;

    private final int index;
    private final transient Entry current;

    CheckFailedException(String message, String hint, byte[] key, String reason, Applied.CheckFailed check) {
        super(Kind.CHECK_FAILED, message, hint, false, key, null, reason);
        index = check.index();
        current = check.current();
    }

    /** The position of the first check that failed. */
    public int index() {
        return index;
    }

    /** The entry of that check's key, or null if it does not exist. */
    public Entry current() {
        return current;
    }
}
