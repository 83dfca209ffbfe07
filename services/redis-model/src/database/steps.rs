//! The job that runs a client's pipeline.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use sha1::{Digest as _, Sha1};
use tokio::sync::oneshot;

use super::Shared;
use crate::command::{Command, Keys, SYSTEM_DB};
use crate::commands::Prefetch;
use crate::context::{Abort, Context, Failure, Outcome, SCRIPT_DB, Watch};
use crate::executor::{Access, JobKey, Progress, Work};
use crate::pubsub::rollback::{BEATS_KEY, LOG_KEY};
use crate::{Error, Reply};

/// One request of a pipeline.
#[derive(Clone, Debug)]
pub enum Step {
    Command(Command),
    /// Replies with an array, or with [`Reply::NullArray`] if a watched key has changed.
    Exec {
        commands: Vec<Command>,
        watches: Vec<Watch>,
    },
}

/// What one transaction has done of a pipeline.
#[derive(Debug)]
pub struct Executed {
    /// The replies of the first steps.
    pub replies: Vec<Reply>,
    /// The steps that have not run.
    pub rest: Vec<Step>,
}

struct Pipeline {
    steps: Vec<Step>,
    replies: Vec<Reply>,
    /// The error replies of the steps that later runs leave out, by index.
    discarded: BTreeMap<usize, Bytes>,
    sender: oneshot::Sender<Result<Executed, Error>>,
}

pub(super) async fn submit(shared: &Shared, steps: Vec<Step>) -> Result<Executed, Error> {
    let commands = || steps.iter().flat_map(Step::commands);
    let is_write = commands().any(|command| command.spec().is_write());
    let access = if is_write { Access::Write } else { Access::Read };
    let mut keys = Vec::new();
    for step in &steps {
        if let Step::Exec { watches, .. } = step {
            keys.extend(watches.iter().map(|watch| shared.job_key(watch.db, &watch.name, access)));
        }
    }
    commands().for_each(|command| declare(shared, command, access, &mut keys));
    if is_write && shared.keyspace_events.is_on() {
        keys.push(publisher_key(shared));
    }
    let bytes = commands().flat_map(Command::args).map(Bytes::len).sum();
    let count = commands().count();
    let lists_keys = commands().any(|command| matches!(command.spec().name, "keys" | "dbsize" | "flushdb" | "flushall"));
    let (sender, receiver) = oneshot::channel();
    let pipeline = Pipeline {
        replies: Vec::with_capacity(steps.len()),
        steps,
        discarded: BTreeMap::new(),
        sender,
    };
    let mut job = shared.executor.job(Box::new(pipeline), keys, bytes);
    job.is_solitary |= lists_keys;
    shared.executor.submit(job);
    let result = receiver.await.unwrap_or(Err(Error::Undetermined));
    let left = result.iter().flat_map(|done| &done.rest).flat_map(Step::commands).count();
    shared.counters.commands.fetch_add((count - left) as u64, Ordering::Relaxed);
    result
}

/// Adds the keys that a command names, and the hidden ones that it is going to read.
pub(super) fn declare(shared: &Shared, command: &Command, access: Access, keys: &mut Vec<JobKey>) {
    keys.extend(command.keys().map(|name| shared.job_key(command.db, name, access)));
    let Some(first) = command.args().get(1) else { return };
    let mut hidden = |db, name: Vec<u8>, access| keys.push(shared.job_key(db, &name.into(), access));
    match command.spec().keys {
        Keys::Script if command.spec().name.starts_with("evalsha") => {
            hidden(SCRIPT_DB, first.to_ascii_lowercase(), Access::Prefetch)
        }
        Keys::Script => hidden(SCRIPT_DB, hex::encode(Sha1::digest(first)).into_bytes(), Access::Prefetch),
        Keys::Channel => {
            for name in [[b"c", &first[..]].concat(), BEATS_KEY.to_vec(), LOG_KEY.to_vec()] {
                hidden(SYSTEM_DB, name, Access::Prefetch);
            }
            keys.push(publisher_key(shared));
        }
        _ => {}
    }
}

/// All publishers write the same few streams, so they must share a batch. The table of patterns stands for those.
fn publisher_key(shared: &Shared) -> JobKey {
    shared.job_key(SYSTEM_DB, &Bytes::from_static(b"p"), Access::Read)
}

impl Step {
    fn commands(&self) -> &[Command] {
        match self {
            Step::Command(command) => std::slice::from_ref(command),
            Step::Exec { commands, .. } => commands,
        }
    }

    fn run(&self, cx: &mut Context<'_>) -> Outcome {
        cx.begin_step();
        let (commands, watches) = match self {
            Step::Command(command) => return cx.call_for_client(command),
            Step::Exec { commands, watches } => (commands, watches),
        };
        for watch in watches {
            if !cx.is_unchanged(watch)? {
                return Ok(Reply::NullArray);
            }
        }
        let replies = commands.iter().map(|command| cx.call_for_client(command));
        replies.collect::<Outcome<_>>().map(Reply::Array)
    }
}

impl Work for Pipeline {
    fn prefetch(&self, cx: &Context<'_>, prefetch: &mut Prefetch) {
        self.steps
            .iter()
            .flat_map(Step::commands)
            .for_each(|command| prefetch.add(cx, command));
    }

    fn run(&mut self, cx: &mut Context<'_>) -> Result<Progress, Abort> {
        self.replies.clear();
        for (index, step) in self.steps.iter().enumerate() {
            if cx.is_job_full() {
                break;
            }
            if let Some(text) = self.discarded.get(&index) {
                self.replies.push(Reply::Error(text.clone()));
                continue;
            }
            match step.run(cx) {
                Ok(reply) => {
                    cx.end_step()?;
                    self.replies.push(reply);
                }
                Err(Failure::Abort(abort)) => return Err(abort),
                // There is no undo log. The whole batch runs again, without this step.
                Err(Failure::Discard(text) | Failure::Reply(text)) => {
                    self.discarded.insert(index, text);
                    return Err(Abort::Restart);
                }
            }
        }
        Ok(Progress::Done)
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let Pipeline {
            sender,
            replies,
            mut steps,
            ..
        } = *self;
        let rest = steps.split_off(replies.len());
        // The receiver is gone if its client is.
        drop(sender.send(outcome.map(|()| Executed { replies, rest })));
    }
}
