//! Names the causes of breaks in history, for the messages of stores and tools.

use std::fmt;

use crate::ferrite_raft::Cause;

/// A noun phrase, such as "a restore".
impl fmt::Display for Cause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Cause::Unknown => "an unknown operation",
            Cause::RangeDeletion => "a range deletion",
            Cause::Destruction => "a range deletion by UnsafeDestroyRange",
            Cause::Drop => "the removal of a dropped table or a deleted keyspace",
            Cause::Ingestion => "an ingestion",
            Cause::IndexBackfill => "the ingestion of an index",
            Cause::Restore => "a restore",
            Cause::UnsafeRecovery => "an unsafe recovery",
            Cause::PdRecovery => "a recovery of PD",
            Cause::TimestampJump => "a jump of timestamps",
            Cause::Promotion => "the promotion of a standby",
            Cause::Creation => "the creation of the cluster",
            Cause::Forgotten => "a range deletion or an ingestion",
            Cause::Unrecorded => "a possible range deletion or ingestion",
        })
    }
}
