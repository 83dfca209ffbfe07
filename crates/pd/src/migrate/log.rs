//! Reads log format 1, which PD wrote when it had one member and no Raft.
//!
//! A log frame has a `LogBatch` and the index of its first command. The snapshot frame has a `State` and the index of its last
//! command.

use std::path::Path;

use prost::Message;
use proto::ferrite_pd as record;
use proto::ferrite_pd::LogBatch;
use raftstore::log::LogPosition;

use crate::MemberId;
use crate::raft::log::frame::{self, Frames, corrupt, read_frame};
use crate::raft::log::{Error, Stored};
use crate::state::State;

impl Stored {
    /// Returns a single-member group whose log continues where the files of format 1 end.
    pub(crate) fn from_format_1(
        log: (&Path, &[u8]),
        snapshot: Option<(&Path, &[u8])>,
        member_if_new: MemberId,
    ) -> Result<Stored, Error> {
        let (state, last) = read(log, snapshot)?;
        let state = state.to_record();
        let member = state.members.first().map_or(member_if_new, |member| MemberId(member.id));
        let founder = state.members.first().cloned().unwrap_or_else(|| record::Member {
            id: member.0,
            ..record::Member::default()
        });
        let position = LogPosition {
            index: last.max(1),
            term: 1,
        };
        Ok(Stored::beginning(member, vec![founder], vec![member.0], position, state))
    }
}

/// Replays `log` on the snapshot, and returns the state and the index of the last command.
fn read(log: (&Path, &[u8]), snapshot: Option<(&Path, &[u8])>) -> Result<(State, u64), Error> {
    let (mut state, mut last) = match snapshot {
        Some((path, bytes)) => read_snapshot(path, bytes)?,
        None => (State::default(), 0),
    };
    let ((path, bytes), snapshot_index) = (log, last);
    let mut frames = Frames::new(path, bytes);
    let mut next = None;
    while let Some((first, payload)) = frames.next()? {
        let follows = match next {
            None => first <= last + 1, // after a snapshot the log may begin with commands that are in it
            Some(next) => first == next,
        };
        if !follows {
            return Err(corrupt(path, frames.end, "preceding commands are missing"));
        }
        let batch = LogBatch::decode(payload).map_err(|_| corrupt(path, frames.end, "a record cannot be decoded"))?;
        next = Some(first + batch.commands.len() as u64);
        for (index, command) in (first..).zip(batch.commands) {
            if index <= last {
                continue;
            }
            let command = command
                .kind
                .ok_or_else(|| corrupt(path, frames.end, "it contains a command that this version does not support"))?;
            // A rejected command is a normal result.
            let _outcome = state.apply(&command);
            last = index;
        }
    }
    if next.unwrap_or(1) <= snapshot_index {
        return Err(corrupt(path, frames.end, "the log ends before the snapshot's index"));
    }
    Ok((state, last))
}

fn read_snapshot(path: &Path, bytes: &[u8]) -> Result<(State, u64), Error> {
    let (index, payload) = read_frame(&bytes[frame::HEAD_BYTES..]).map_err(|what| corrupt(path, frame::HEAD_BYTES, what))?;
    let state = record::State::decode(payload).map_err(|_| corrupt(path, frame::HEAD_BYTES, "the snapshot cannot be decoded"))?;
    Ok((State::from_record(state), index))
}
