//! The recovery model: random sequences of an operator's actions on whole clusters, in one thread and under virtual time.
//!
//! The jobs of the `recovery` crate, the client, PD's state machine and the services of PD and the stores are production code.
//! Raft, sockets and disks are left out. A seed and a list of [`Step`]s determine a run:
//!
//! ```text
//! follow,clone,follow:on=2,restore-latest:on=1:kill@40
//! ```
//!
//! This starts a log backup, clones the cluster's disks, and points the clone at the same directory. It then restores the latest
//! time into another cluster, kills that command after 40 of its messages, and repeats it. Applications read and write
//! throughout.
//!
//! The model keeps every state that each cluster's keys have had, and what each job has reported as restorable. It requires that:
//!
//! - every read returns a state from that history, or an error that a job or a role explains;
//! - a command that succeeds leaves a state from that history, as a client reads it;
//! - any other command leaves the data as it was, or a job that its repetition finishes;
//! - a command succeeds if its preconditions hold;
//! - whatever was reported as restorable stays so, until its retention ends or its storage is damaged.
//!
//! | Modules | Contents |
//! |---|---|
//! | `process`, `network`, `bucket` | The executor, and what connects its processes |
//! | `store`, `servers` | A cluster's servers |
//! | `step`, `pairs`, `shrink`, `shape` | Sequences, and the clusters that they run on. They are pure |
//! | `guarantee` | The checks that have a name, and the cluster level that each needs |
//! | `world` | Performs the steps, and checks their results |
//! | `campaign` | Runs, sweeps and reports sequences |
//!
//! To add an action, list it in `step`, give it a row in `pairs`, and perform it in `world`.

mod bucket;
mod campaign;
mod guarantee;
mod network;
mod pairs;
mod process;
mod servers;
mod shape;
mod shrink;
mod step;
pub mod store;
#[cfg(test)]
mod tests;
mod world;

pub use self::campaign::{Model, Run};
pub use self::guarantee::Guarantee;
pub use self::pairs::Pair;
pub use self::step::{Action, Sequence, Step};
pub use self::world::Counts;
