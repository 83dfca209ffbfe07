package io.ferrite.client;

/** Selects the replicas that serve a snapshot's reads. A read that fails on a follower is retried on the leader. */
public enum ReadFrom {
    /** The leader of each region. */
    LEADER,
    /** Follower read: any replica. It is as fresh as a leader read, but adds a round trip to the leader. */
    REPLICA,
    /** Stale read: any replica, up to its resolved timestamp, without the leader. Use it for snapshots a few seconds old. */
    STALE
}
