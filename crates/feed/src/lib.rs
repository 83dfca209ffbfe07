//! Change feeds: turns applied Raft entries into the events of `cdcpb.ChangeData`.
