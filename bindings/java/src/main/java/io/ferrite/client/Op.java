package io.ferrite.client;

/** The operation numbers; see bindings/core/src/packed/op.rs. */
final class Op {
    static final int RAW_CONNECT = 1;
    static final int WITH_DEADLINE = 3;
    static final int GET = 4;
    static final int PUT = 5;
    static final int DELETE = 6;
    static final int BATCH_GET = 7;
    static final int BATCH_PUT = 8;
    static final int BATCH_DELETE = 9;
    static final int DELETE_RANGE = 10;
    static final int COMPARE_AND_SWAP = 11;
    static final int TTL = 12;
    static final int CHECKSUM = 13;
    static final int SCAN = 14;
    static final int NEXT = 15;
    static final int BEGIN = 16;
    static final int TIMESTAMP = 17;
    static final int SNAPSHOT = 18;
    static final int GET_FOR_UPDATE = 21;
    static final int BATCH_GET_FOR_UPDATE = 22;
    static final int INSERT = 23;
    static final int LOCK_KEYS = 24;
    static final int SAVEPOINT = 25;
    static final int ROLLBACK_TO = 26;
    static final int COMMIT = 27;
    static final int ROLLBACK = 28;
    static final int METRICS = 29;
    static final int WITH_REPLICA_READS = 30;
    static final int START_TS = 31;
    static final int WATCH = 32;
    static final int NEXT_BATCH = 33;
    static final int CLOSE = 34;
    static final int RUN = 37;
    static final int COMMIT_ATTEMPT = 38;
    static final int ABORT_ATTEMPT = 39;
    static final int OUTCOME = 40;
    static final int APPLY = 41;
    static final int PUT_EXPIRING = 42;
    static final int GET_ENTRY = 43;
    static final int BATCH_GET_ENTRIES = 44;
    static final int SCAN_ENTRIES = 45;
    static final int LOCK = 48;
    static final int HOLDER = 49;
    static final int GUARD = 50;
    static final int IS_HELD = 51;
    static final int LOST = 52;
    static final int RELEASE = 53;
    static final int OPEN = 54;
    static final int FAIL_WRITE = 55;
    static final int FAIL_IN_FLIGHT = 56;
    static final int STALE_SNAPSHOT = 57;
    static final int STALE_TIME = 58;
    static final int TRY_APPLY = 59;

    private Op() {}
}
