//! Blocking commands. A client that disconnects stops waiting. If its pop was already being committed, the element is put back.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use redis_model::{Command, Handle, Protocol, Reply, Step, format_double, parse_integer};

use crate::mailbox::Mailbox;
use crate::registry::Wait;

/// How often an element is offered to a cluster that does not respond.
const RESTORE_ATTEMPTS: usize = 30;
const RESTORE_PAUSE: Duration = Duration::from_millis(500);

/// Ends the wait of a blocking command when it is dropped. The command then replies as after a timeout.
pub(crate) struct Cancel(Weak<Wait>);

impl Cancel {
    pub fn of(wait: &Arc<Wait>) -> Cancel {
        Cancel(Arc::downgrade(wait))
    }
}

impl Drop for Cancel {
    fn drop(&mut self) {
        if let Some(wait) = self.0.upgrade() {
            wait.end(false);
        }
    }
}

pub(super) async fn run(handle: &Handle, command: &Command, wait: &Wait, mailbox: &Mailbox) -> Result<Reply, redis_model::Error> {
    if mailbox.is_closed() {
        return Ok(Reply::NullArray);
    }
    let reply = handle.execute_blocking(command.clone(), wait.ended()).await?;
    if reply == Reply::NullArray && wait.is_error() {
        return Ok(Reply::error("UNBLOCKED client unblocked via CLIENT UNBLOCK"));
    }
    if (mailbox.is_closed() || mailbox.is_aborted())
        && let Some(push) = inverse(command, &reply)
    {
        restore(handle, push).await;
    }
    Ok(reply)
}

async fn restore(handle: &Handle, push: Command) {
    for attempt in 1..=RESTORE_ATTEMPTS {
        match handle.execute(vec![Step::Command(push.clone())]).await {
            Ok(_) => return,
            Err(error) if error.is_transient() && error != redis_model::Error::Undetermined && attempt < RESTORE_ATTEMPTS => {
                tokio::time::sleep(RESTORE_PAUSE).await;
            }
            Err(error) => {
                return tracing::error!(%error, "failed to put back an element that was popped for a disconnected client");
            }
        }
    }
}

/// Returns the command that undoes a pop. The commands that move an element or read a stream lose nothing, and have none.
fn inverse(pop: &Command, reply: &Reply) -> Option<Command> {
    let mut words = Vec::new();
    flatten(reply, &mut words);
    let (key, popped) = words.split_first()?;
    let is_from_left = || {
        let keys = usize::try_from(parse_integer(pop.args().get(2)?)?).ok()?;
        Some(pop.args().get(3 + keys)?.eq_ignore_ascii_case(b"left"))
    };
    let mut args: Vec<Bytes> = match pop.spec().name {
        "blpop" => vec!["lpush".into(), key.clone()],
        "blmpop" if is_from_left()? => vec!["lpush".into(), key.clone()],
        "brpop" | "blmpop" => vec!["rpush".into(), key.clone()],
        // A member that was added again in the meantime keeps its new score.
        "bzpopmin" | "bzpopmax" | "bzmpop" => vec!["zadd".into(), key.clone(), "nx".into()],
        _ => return None,
    };
    // Reversing restores the order of a list, and puts each score before its member.
    args.extend(popped.iter().rev().cloned());
    Command::parse(args, pop.db, Protocol::Resp2).ok()
}

fn flatten(reply: &Reply, words: &mut Vec<Bytes>) {
    match reply {
        Reply::Bulk(word) => words.push(word.clone()),
        Reply::Double(score) => words.push(format_double(*score).into()),
        Reply::Array(items) => items.iter().for_each(|item| flatten(item, words)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use redis_model::{Database, Options};

    use super::*;

    fn command(words: &str) -> Command {
        let args = words.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes()));
        Command::parse(args.collect(), 3, Protocol::Resp3).expect("is a command")
    }

    #[tokio::test]
    async fn a_pop_for_a_client_that_has_gone_is_undone() {
        let handle = Database::in_memory(Options::default()).expect("opens").handle();
        let execute = async |commands: &[&str]| {
            let steps = commands.iter().map(|words| Step::Command(command(words)));
            handle.execute(steps.collect()).await.expect("runs")
        };
        execute(&["RPUSH l a b c", "ZADD z 0.1 a 2 b inf c"]).await;
        let state = ["LRANGE l 0 -1", "ZRANGE z 0 -1 WITHSCORES"];
        let before = execute(&state).await;
        let mailbox = Mailbox::new(1, Rc::default());
        // The session has not ended yet, so the pop runs.
        mailbox.abort();
        for pop in [
            "BLPOP none l 0",
            "BRPOP l 0",
            "BLMPOP 0 2 none l LEFT COUNT 2",
            "BLMPOP 0 1 l RIGHT COUNT 9",
            "BZPOPMIN z 0",
            "BZPOPMAX z 0",
            "BZMPOP 0 1 z MIN COUNT 2",
        ] {
            let reply = run(&handle, &command(pop), &Wait::default(), &mailbox).await;
            assert!(matches!(reply, Ok(Reply::Array(_))), "{pop}: {reply:?}");
            assert_eq!(execute(&state).await, before, "{pop}");
        }
    }
}
