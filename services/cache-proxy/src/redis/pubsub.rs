//! The commands that subscribe and unsubscribe, and `MONITOR`. The client's [`Subscriber`] carries them out.

use std::rc::Rc;

use super::{Flow, Request, Session};
use crate::command::{Command, Handling};
use crate::conn::ConnSettings;
use crate::pool::View;
use crate::resp::write::Version;
use crate::subscriber::{Kind, Subscriber};

impl Session {
    /// Handles the commands that subscribe and unsubscribe.
    pub(super) fn subscribe(&mut self, view: &View, request: Request<'_>, command: &Command) -> Flow {
        // The confirmations must follow the replies to earlier requests.
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let (kind, is_subscribe) = Kind::of_command(command.name.as_bytes()).expect("the table has only these as pubsub");
        let names: Vec<_> = (1..request.args.len()).map(|at| request.arg(at)).collect();
        if !is_subscribe {
            self.subscriber().unsubscribe(kind, &names);
            return Flow::Done;
        }
        // Sharded channels are the keys of their commands.
        let shard = match self.one_node(view, request) {
            Ok(index) => index.and_then(|index| view.nodes.get(usize::from(index))),
            Err(text) => return self.error(&text),
        };
        if kind == Kind::Sharded && shard.is_none() {
            return self.error("ERR no server is available for this channel");
        }
        let started = self.subscriber().subscribe(view, kind, &names, shard);
        started.map_or_else(|text| self.error(&text), |()| Flow::Done)
    }

    /// Handles `MONITOR`, which requires a pool with one server.
    pub(super) fn monitor(&mut self, view: &View) -> Flow {
        if !view.config.admin {
            return self.error("ERR MONITOR shows the requests of all clients: set admin = true in the pool's configuration");
        }
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        let [node] = view.nodes.as_slice() else {
            return self.error("ERR MONITOR works with pools of one server; send it to a server");
        };
        let started = self.subscriber().monitor(view, node);
        started.map_or_else(|text| self.error(&text), |()| Flow::Done)
    }

    fn subscriber(&mut self) -> &Rc<Subscriber> {
        let settings = ConnSettings {
            is_tracked: false,
            ..self.settings()
        };
        self.subscriber
            .get_or_insert_with(|| Subscriber::new(&self.pool, &self.mailbox, settings))
    }

    /// Closes the subscriber's connections if it has no subscriptions left, because dedicated connections are limited.
    pub(super) fn end_listening(&mut self) {
        self.subscriber.take_if(|subscriber| !subscriber.is_active());
    }

    /// Returns true if the command is not allowed because the client is subscribed and uses RESP2.
    pub(super) fn is_denied_while_subscribed(&self, command: &Command) -> bool {
        let is_allowed =
            || matches!(command.handling, Handling::PubSub) || matches!(command.name.as_str(), "ping" | "quit" | "reset");
        self.version == Version::Resp2 && self.is_subscribed() && !is_allowed()
    }

    /// Returns true if subscription confirmations are outstanding. They must precede the replies to later requests.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.subscriber.as_ref().is_some_and(|subscriber| subscriber.is_busy())
    }

    /// Returns true if the client is subscribed or has sent `MONITOR`.
    pub(crate) fn is_subscribed(&self) -> bool {
        self.ferrite.is_subscribed() || self.subscriber.as_ref().is_some_and(|subscriber| subscriber.is_active())
    }
}
