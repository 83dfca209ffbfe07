//! Scripts and `SORT` on pools of Redis servers. Both reach keys that the request does not name, out of the proxy's sight.
//!
//! A server runs every script as the pool's one `server-user`, so the proxy cannot deny a single call. It can only choose between
//! the ordinary and the read-only form of the command. A user therefore gets a form only if that user may run every command with
//! which that form can reach data. For example, `EVAL` of a user with `@read` and `select` goes out as `EVAL_RO`.

use std::rc::Rc;

use super::{Flow, Request, Session, limits};
use crate::command::{Command, Indirect, is_option};
use crate::hash::tagged;
use crate::meter::RequestRecord;
use crate::pool::View;
use crate::resp::request::{Found, RequestParser};
use crate::resp::write;
use crate::topology::Router;

impl Session {
    /// Like [`Session::dispatch`], but rejects a request that would reach too far.
    pub(super) fn dispatch_indirect(
        &mut self,
        view: &Rc<View>,
        request: Request<'_>,
        command: &Command,
        indirect: Indirect,
        record: RequestRecord,
    ) -> Flow {
        let must_be_read_only = match indirect {
            Indirect::Script => self.check_script(command),
            Indirect::Sort => self.check_sort(view, request).map(|()| false),
        };
        match must_be_read_only {
            Ok(false) => self.dispatch(view, request, command, record),
            Ok(true) => self.dispatch_read_only(view, request, command, record),
            Err(text) => {
                self.fail_txn();
                self.error(&text)
            }
        }
    }

    /// Returns true if the script must be changed to its read-only form, and the error reply if the user may not run it.
    fn check_script(&self, command: &Command) -> Result<bool, String> {
        let Some(scripts) = self.user.as_ref().and_then(|user| user.scripts.as_ref()) else {
            return Ok(false);
        };
        let (missing, needed) = match (&scripts.missing_read, &scripts.missing_write) {
            (Some(missing), _) => (missing, "@read and select"),
            (None, Some(missing)) if scripts.may_write && !command.is_readonly() => (missing, "@write, publish and spublish"),
            (None, missing) => return Ok(missing.is_some() && !command.is_readonly()),
        };
        Err(format!(
            "NOPERM User {} has no permissions to run the '{missing}' command, which a Redis server would allow inside '{}': add \
             {needed} to the user's commands",
            scripts.permissions.user, command.name
        ))
    }

    /// It keeps `command`, so the request still goes to a primary.
    fn dispatch_read_only(&mut self, view: &Rc<View>, request: Request<'_>, command: &Command, record: RequestRecord) -> Flow {
        let mut bytes = Vec::new();
        write::array(&mut bytes, request.args.len());
        write::bulk(&mut bytes, format!("{}_ro", command.name).as_bytes());
        for arg in request.args.iter().skip(1) {
            bytes.extend_from_slice(arg.raw(request.bytes));
        }
        let mut parser = RequestParser::default();
        let Ok(Found::Request(_)) = parser.parse(&bytes, limits(bytes.len())) else {
            self.fail_txn();
            return self.error("ERR the request is too large");
        };
        let args = parser.args();
        self.dispatch(view, Request { bytes: &bytes, args }, command, record)
    }

    /// Fails if a pattern of `BY` or `GET` can name a key of another shard. A Redis Cluster checks that itself.
    fn check_sort(&self, view: &View, request: Request<'_>) -> Result<(), String> {
        let Router::Ring { ring, tag, .. } = &view.topology.router else {
            return Ok(());
        };
        let is_on_same_shard = |start: &[u8]| {
            let has_tag = tag.is_some_and(|tag| tagged(start, tag).len() < start.len());
            has_tag && !ring.is_random() && self.pool.find(view, start) == self.pool.find(view, request.arg(1))
        };
        let mut args = (2..request.args.len()).map(|at| request.arg(at));
        while let Some(word) = args.next() {
            if is_option(word, b"store") {
                args.next();
            } else if (is_option(word, b"by") || is_option(word, b"get"))
                && let Some(pattern) = args.next()
                // A pattern without a star, such as `nosort` or `#`, names no key.
                && let Some(start) = memchr::memchr(b'*', pattern).and_then(|star| pattern.get(..star))
                && !is_on_same_shard(start)
            {
                return Err(super::cross_server_error(
                    view,
                    "The key of SORT and those of its BY or GET pattern",
                ));
            }
        }
        Ok(())
    }
}
