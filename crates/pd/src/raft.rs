//! The replication of PD's state: the members' Raft [`group`], its [`log`], and [`recovery`] after the loss of a quorum.

pub mod group;
pub mod log;
pub mod recovery;
