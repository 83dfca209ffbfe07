//! The job that runs a blocking command until it finds something.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::Shared;
use crate::command::Command;
use crate::commands::Prefetch;
use crate::context::{Abort, Context, Failure, WRONG_TYPE};
use crate::executor::{Access, Progress, Work};
use crate::{Error, Reply};

struct Blocking {
    command: Command,
    /// The arguments for the runs after the first. `XREAD` replaces `$` with the ID that it stood for.
    retry_args: Option<Vec<Bytes>>,
    reply: Reply,
    is_discarded: bool,
    has_parked: bool,
    is_cancelled: Arc<AtomicBool>,
    sender: oneshot::Sender<Result<Reply, Error>>,
}

/// Stops a job from waiting, at the latest when it is dropped.
struct Withdrawal<'a> {
    shared: &'a Shared,
    ticket: u64,
    is_withdrawn: Arc<AtomicBool>,
    is_cancelled: Arc<AtomicBool>,
}

pub(super) async fn execute(shared: &Shared, command: Command, cancel: impl Future<Output = ()>) -> Result<Reply, Error> {
    let timeout = crate::commands::blocking_timeout(&command);
    let mut keys = Vec::new();
    let access = if command.spec().is_write() {
        Access::Write
    } else {
        Access::Read
    };
    super::steps::declare(shared, &command, access, &mut keys);
    shared.counters.commands.fetch_add(1, Ordering::Relaxed);
    let (sender, mut receiver) = oneshot::channel();
    let (is_withdrawn, is_cancelled) = (Arc::default(), Arc::default());
    let work = Blocking {
        command,
        retry_args: None,
        reply: Reply::NullArray,
        is_discarded: false,
        has_parked: false,
        is_cancelled: Arc::clone(&is_cancelled),
        sender,
    };
    let mut job = shared.executor.job(Box::new(work), keys, 0);
    job.is_withdrawn = Some(Arc::clone(&is_withdrawn));
    let withdrawal = Withdrawal {
        shared,
        ticket: job.ticket,
        is_withdrawn,
        is_cancelled,
    };
    shared.executor.submit(job);
    let timeout = async {
        match timeout {
            Some(timeout) => tokio::time::sleep(timeout).await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        biased;
        result = &mut receiver => return result.unwrap_or(Err(Error::Undetermined)),
        () = cancel => withdrawal.cancel(),
        // A job that is queued still runs once, so even the shortest timeout finds what is there.
        () = timeout => withdrawal.withdraw(),
    }
    receiver.await.unwrap_or(Err(Error::Undetermined))
}

impl Withdrawal<'_> {
    fn withdraw(&self) {
        self.is_withdrawn.store(true, Ordering::SeqCst);
        self.shared.executor.withdraw(self.ticket);
    }

    fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::SeqCst);
        self.withdraw();
    }
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        self.cancel();
    }
}

impl Work for Blocking {
    fn prefetch(&self, cx: &Context<'_>, prefetch: &mut Prefetch) {
        prefetch.add(cx, &self.command);
    }

    fn run(&mut self, cx: &mut Context<'_>) -> Result<Progress, Abort> {
        if self.is_discarded {
            return Ok(Progress::Done);
        }
        (self.reply, self.retry_args) = (Reply::NullArray, None);
        if self.is_cancelled.load(Ordering::SeqCst) {
            return Ok(Progress::Done);
        }
        cx.begin_step();
        let reply = match cx.call_for_client(&self.command) {
            Ok(reply) => reply,
            Err(Failure::Abort(abort)) => return Err(abort),
            Err(Failure::Discard(text) | Failure::Reply(text)) => {
                (self.reply, self.is_discarded) = (Reply::Error(text), true);
                return Err(Abort::Restart);
            }
        };
        self.retry_args = cx.blocked.take();
        if self.retry_args.is_some() {
            return Ok(Progress::Blocked);
        }
        match self.after_waiting(reply, cx) {
            Some(reply) => self.reply = reply,
            None => return Ok(Progress::Blocked),
        }
        Ok(Progress::Done)
    }

    fn on_parked(&mut self) {
        if let Some(args) = self.retry_args.take() {
            self.command = self.command.with_args(args);
        }
        (self.reply, self.has_parked, self.is_discarded) = (Reply::NullArray, true, false);
    }

    fn finish(self: Box<Self>, outcome: Result<(), Error>) {
        let Blocking { sender, reply, .. } = *self;
        // The receiver is gone if its client is.
        drop(sender.send(outcome.map(|()| reply)));
    }
}

impl Blocking {
    /// Adjusts an error that arose while the client waited. Returns `None` if the client keeps waiting, as it does in Redis when
    /// its key is set to another type.
    fn after_waiting(&self, reply: Reply, cx: &Context<'_>) -> Option<Reply> {
        let (Reply::Error(text), true) = (&reply, self.has_parked) else {
            return Some(reply);
        };
        let kind = |name: &Bytes| cx.cached(&cx.layout().head(self.command.db, name)).map(|value| value.kind);
        let mut kinds = self.command.keys().map(kind);
        match self.command.spec().name {
            "xreadgroup" if kinds.any(|kind| kind != Some(crate::value::Kind::Stream)) => {
                Some(Reply::error("UNBLOCKED the stream key no longer exists"))
            }
            "xreadgroup" if text.starts_with(b"NOGROUP") => Some(Reply::error(
                "NOGROUP the consumer group this client was blocked on no longer exists",
            )),
            // The destination has the wrong type.
            "blmove" | "brpoplpush" if kinds.next() == Some(Some(crate::value::Kind::List)) => Some(reply),
            _ => (text != WRONG_TYPE).then_some(reply),
        }
    }
}
