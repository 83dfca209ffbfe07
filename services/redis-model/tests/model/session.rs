//! The least of a proxy that the comparison needs: `HELLO`, `SELECT`, `MULTI` and `WATCH` over a handle.

use bytes::Bytes;
use redis_model::{Command, Handle, Protocol, Reply, Step, Watch};
use tokio::runtime::Runtime;

use crate::differential::{Args, Frame, Server};

pub struct Session {
    runtime: Runtime,
    handle: Handle,
    db: u8,
    protocol: Protocol,
    /// The commands since `MULTI`, each `None` if it was rejected.
    queued: Option<Vec<Option<Command>>>,
    watches: Vec<Watch>,
    /// The steps that have not run yet, and the places of their replies.
    steps: Vec<(usize, Step)>,
    replies: Vec<Reply>,
}

impl Session {
    pub fn new(handle: Handle) -> Session {
        Session {
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()
                .expect("starts"),
            handle,
            db: 0,
            protocol: Protocol::Resp2,
            queued: None,
            watches: Vec::new(),
            steps: Vec::new(),
            replies: Vec::new(),
        }
    }

    /// Returns the reply, or a placeholder if the request became a step.
    fn accept(&mut self, args: Vec<Bytes>) -> Reply {
        match (&args[0][..], &mut self.queued) {
            (b"hello", _) => self.protocol = if args[1] == "3" { Protocol::Resp3 } else { Protocol::Resp2 },
            (b"multi", _) => self.queued = Some(Vec::new()),
            (b"exec", queued) => {
                let watches = std::mem::take(&mut self.watches);
                let Some(commands) = queued.take().into_iter().flatten().collect() else {
                    return Reply::error("EXECABORT Transaction discarded because of previous errors.");
                };
                self.steps.push((self.replies.len(), Step::Exec { commands, watches }));
            }
            (b"watch", _) => {
                self.flush();
                let watches = self.runtime.block_on(self.handle.watch(self.db, args[1..].to_vec()));
                self.watches.extend(watches.expect("memory does not fail"));
            }
            (_, Some(queued)) => {
                let parsed = Command::parse(args, self.db, self.protocol);
                queued.push(parsed.clone().ok());
                return parsed.err().unwrap_or(Reply::status("QUEUED"));
            }
            (_, None) => {
                return Command::parse(args, self.db, self.protocol).map_or_else(|error| error, |command| self.run(command));
            }
        }
        Reply::OK
    }

    fn run(&mut self, command: Command) -> Reply {
        match (
            command.spec().name,
            command.args().get(1).and_then(|db| redis_model::parse_integer(db)),
        ) {
            ("select", Some(db @ 0..16)) => self.db = db as u8,
            ("unwatch", _) => self.watches.clear(),
            _ if command.may_block() => {
                self.flush();
                let blocking = self.handle.execute_blocking(command, std::future::pending());
                return self.runtime.block_on(blocking).expect("memory does not fail");
            }
            _ => self.steps.push((self.replies.len(), Step::Command(command))),
        }
        Reply::OK
    }

    fn flush(&mut self) {
        let (places, steps): (Vec<usize>, Vec<Step>) = self.steps.drain(..).unzip();
        let replies = self
            .runtime
            .block_on(self.handle.execute(steps))
            .expect("memory does not fail");
        places
            .into_iter()
            .zip(replies)
            .for_each(|(place, reply)| self.replies[place] = reply);
    }
}

impl Server for Session {
    fn pipeline(&mut self, requests: &[Args]) -> Vec<Frame> {
        for args in requests {
            let reply = self.accept(args.iter().cloned().map(Bytes::from).collect());
            self.replies.push(reply);
        }
        self.flush();
        let decode = |reply: Reply| {
            let mut bytes = Vec::new();
            reply.encode(self.protocol, &mut bytes);
            Frame::read(&mut &bytes[..])
        };
        self.replies.drain(..).map(decode).collect()
    }
}
