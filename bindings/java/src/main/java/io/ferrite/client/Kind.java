package io.ferrite.client;

/** Error kinds. Their names are the same in every language. */
public enum Kind {
    /** The cluster is temporarily unable to serve the call. */
    RETRYABLE,
    /** The deadline expired. The call had no effect, or is safe to repeat. */
    DEADLINE,
    /** The transaction lost a race against another; see {@link ConflictException}. */
    CONFLICT,
    /** Another transaction holds a lock, and the call did not wait for its release. */
    LOCKED,
    /** Waiting for a lock would have caused a deadlock. */
    DEADLOCK,
    /** The transaction was rolled back, by another client or because one of its writes was lost. */
    ABORTED,
    /** An inserted key already exists. */
    EXISTS,
    /** It is unknown whether a write was applied. */
    UNDETERMINED,
    /** A named object, such as a keyspace, does not exist. */
    NOT_FOUND,
    /** An address, option or key format is invalid. */
    CONFIGURATION,
    /** The cluster rejected the request. Repeating it unchanged does not help. */
    REFUSED,
    /** The caller cancelled the call, or its thread was interrupted. */
    CANCELLED,
    /** The transaction, watch or client was used after its end. */
    CLOSED,
    /** A bug in the library. */
    INTERNAL,
    /** The changes after a watch's checkpoint are no longer kept. */
    TOO_OLD,
    /** A lease was lost before the commit that it guards, or before it was closed. */
    LEASE_LOST,
    /** A check of {@link Database#apply} failed. */
    CHECK_FAILED;

    private static final Kind[] ALL = values();

    static Kind of(int number) {
        return number >= 1 && number <= ALL.length ? ALL[number - 1] : INTERNAL;
    }
}
