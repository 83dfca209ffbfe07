//! The commands on other clients of the same pool and proxy: `CLIENT LIST`, `CLIENT KILL` and `CLIENT UNBLOCK`.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::info::client_line;
use super::{Flow, Request, Session};
use crate::meter::RequestRecord;
use crate::registry::ClientInfo;
use crate::resp::{number, write};

/// The most filters in a `CLIENT KILL`, one for each kind. Every filter is checked against every client, so their number must be
/// bounded.
const FILTERS_MAX: usize = 5;

impl Session {
    pub(super) fn find_client(&self, id: u64) -> Option<Arc<ClientInfo>> {
        self.pool.meter.registry.client(&self.view.config.name, id)
    }

    /// `CLIENT LIST [ID id ...]`.
    pub(super) fn list_clients(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        let mut clients = self.pool.meter.registry.clients(&self.view.config.name);
        if request.args.len() > 3 && request.is(2, "id") {
            let ids: Option<BTreeSet<i64>> = (3..request.args.len()).map(|at| number(request.arg(at))).collect();
            let Some(ids) = ids else {
                return self.error("ERR Invalid client ID");
            };
            clients.retain(|client_info| ids.contains(&(client_info.id as i64)));
        } else if request.args.len() > 2 {
            return self.error("ERR CLIENT LIST through the proxy supports only the filter ID");
        }
        let lines: String = clients.iter().map(|client_info| client_line(client_info)).collect();
        self.reply_now(record, |out| write::bulk(out, lines.as_bytes()))
    }

    /// `CLIENT KILL ADDR` and `CLIENT KILL [ID n] [ADDR a] [USER u] [LADDR a] [SKIPME yes|no]`.
    pub(super) fn kill(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        if request.args.len() > 2 + 2 * FILTERS_MAX {
            return self.error(&format!("ERR CLIENT KILL takes at most {FILTERS_MAX} filters"));
        }
        let all = self.pool.meter.registry.clients(&self.view.config.name);
        let text = |at| String::from_utf8_lossy(request.arg(at)).into_owned();
        if request.args.len() == 3 {
            let found: Vec<_> = all.into_iter().filter(|client_info| client_info.addr == text(2)).collect();
            if found.is_empty() {
                return self.error("ERR No such client");
            }
            self.pool.meter.registry.kill(&found);
            return self.reply_now(record, |out| write::simple(out, "OK"));
        }
        let mut found = all;
        let mut skips_me = true;
        for at in (2..request.args.len()).step_by(2) {
            let value = text(at + 1);
            match () {
                () if request.is(at, "id") => found.retain(|client_info| client_info.id.to_string() == value),
                () if request.is(at, "addr") => found.retain(|client_info| client_info.addr == value),
                () if request.is(at, "laddr") => found.retain(|client_info| client_info.local == value),
                () if request.is(at, "user") => found.retain(|client_info| client_info.attributes.lock().user == value),
                () if request.is(at, "skipme") => skips_me = value.eq_ignore_ascii_case("yes"),
                () => return self.error("ERR syntax error"),
            }
        }
        found.retain(|client_info| !skips_me || client_info.id != self.client_info.id);
        self.pool.meter.registry.kill(&found);
        self.reply_now(record, |out| write::integer(out, found.len() as i64))
    }

    /// `CLIENT UNBLOCK id [TIMEOUT|ERROR]`. A pop that is already being committed still returns its element.
    pub(super) fn unblock(&self, request: Request<'_>, record: RequestRecord) -> Flow {
        let is_error = match request.args.len() {
            3 => false,
            4 if request.is(3, "timeout") => false,
            4 if request.is(3, "error") => true,
            4 => return self.error("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR"),
            _ => return self.error("ERR syntax error"),
        };
        let Some(id) = number(request.arg(2)) else {
            return self.error("ERR value is not an integer or out of range");
        };
        let target = u64::try_from(id).ok().and_then(|id| self.find_client(id));
        let was_blocked = target.is_some_and(|target| target.blocked.unblock(is_error));
        self.reply_now(record, |out| write::integer(out, was_blocked.into()))
    }
}
