//! The commands of client-side caching: `CLIENT TRACKING`, `CLIENT CACHING` and `CLIENT TRACKINGINFO`. See [`crate::tracker`].

use std::rc::Rc;

use super::{Flow, Request, Session};
use crate::conn::{Conn, Pending};
use crate::join::{Join, JoinKind};
use crate::meter::RequestRecord;
use crate::resp::number;
use crate::resp::write::{self, Version};
use crate::tracker::{Mode, Options, Tracker};

/// The most prefixes of a client, and their total size. Servers compare every written key with every prefix.
const PREFIXES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 64 * 1024;
const NO_SUCH_TARGET: &str = "ERR The client ID you want redirect to does not exist";

impl Session {
    /// Handles `CLIENT TRACKING`.
    pub(super) fn tracking(&mut self, request: Request<'_>, record: RequestRecord) -> Flow {
        let current = self.tracker.as_ref().map(|tracker| &tracker.options);
        let options = match parse(request, current).and_then(|options| self.check_tracking(options)) {
            Ok(options) => options,
            Err(text) => return self.error(&text),
        };
        if options.as_ref() == current {
            return self.reply_now(record, |out| write::simple(out, "OK"));
        }
        if self.is_watching() {
            return self.error("ERR CLIENT TRACKING is not supported while keys are watched");
        }
        // The client changes its connections.
        if self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        self.restart_tracking(options, record)
    }

    /// Replaces the tracker, because its options or the database changed, and replies `OK`. No request may be in flight.
    pub(super) fn restart_tracking(&mut self, options: Option<Options>, record: RequestRecord) -> Flow {
        if let Some(old) = self.tracker.take()
            && options.is_some()
            && old.has_connections()
        {
            old.flush();
        }
        self.tracker = options.map(|options| Tracker::new(&self.pool, &self.mailbox, self.settings(), options));
        let conns = self.tracker.as_ref().map_or_else(Vec::new, |tracker| tracker.connect_all());
        if conns.is_empty() {
            return self.reply_now(record, |out| write::simple(out, "OK"));
        }
        // A write after the `OK` must be reported, so wait until each server has answered or failed.
        let number = self
            .mailbox
            .expect_join(Join::new(JoinKind::Barrier, conns.len() as u16), record);
        for (conn, part) in conns.iter().zip(0..) {
            conn.send(b"*1\r\n$4\r\nPING\r\n", Pending::new(Some(&self.mailbox), number, part));
        }
        Flow::Done
    }

    /// Returns the options, or an error if this client cannot use them.
    fn check_tracking(&self, options: Option<Options>) -> Result<Option<Options>, String> {
        let Some(options) = options else { return Ok(None) };
        match options.redirect {
            Some(_) if self.view.store.is_none() => {
                return Err(
                    "ERR CLIENT TRACKING REDIRECT is not supported on a pool of Redis servers: send HELLO 3, and read the \
                     invalidations on the same connection"
                        .into(),
                );
            }
            Some(id) if self.find_client(id).is_none() => return Err(NO_SUCH_TARGET.into()),
            None if self.version != Version::Resp3 => {
                return Err("ERR CLIENT TRACKING through the proxy requires RESP3: send HELLO 3 first".into());
            }
            _ => {}
        }
        if options.mode == Mode::Broadcast && self.view.store.is_some() {
            return Err("ERR CLIENT TRACKING BCAST is not supported on a Ferrite pool".into());
        }
        if let Some(user) = &self.user
            && !options.prefixes.iter().all(|prefix| user.may_touch(prefix))
        {
            let name = &user.name;
            return Err(format!(
                "NOPERM BCAST requires each PREFIX to be within the keys of user {name}"
            ));
        }
        Ok(Some(options))
    }

    /// Handles `CLIENT CACHING`, with the errors of Redis.
    pub(super) fn caching(&mut self, request: Request<'_>, record: RequestRecord) -> Flow {
        let Some(tracker) = &self.tracker else {
            return self.error(
                "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN or OPTOUT mode enabled",
            );
        };
        let (word, mode, option) = match () {
            () if request.is(2, "yes") => ("YES", Mode::OptIn, "OPTIN"),
            () if request.is(2, "no") => ("NO", Mode::OptOut, "OPTOUT"),
            () => return self.error("ERR syntax error"),
        };
        if tracker.options.mode != mode {
            return self.error(&format!(
                "ERR CLIENT CACHING {word} is only valid when tracking is enabled in {option} mode."
            ));
        }
        if !tracker.is_active() && self.mailbox.waiting() > 0 {
            return Flow::Wait;
        }
        tracker.activate();
        tracker.set_caching(true);
        self.reply_now(record, |out| write::simple(out, "OK"))
    }

    /// Handles `CLIENT TRACKINGINFO`.
    pub(super) fn tracking_info(&self, record: RequestRecord) -> Flow {
        let mut flags = vec![if self.tracker.is_some() { "on" } else { "off" }];
        let mut prefixes = &[][..];
        if let Some(tracker) = &self.tracker {
            let (mode, caching) = match tracker.options.mode {
                Mode::Reads => (None, None),
                Mode::OptIn => (Some("optin"), Some("caching-yes")),
                Mode::OptOut => (Some("optout"), Some("caching-no")),
                Mode::Broadcast => (Some("bcast"), None),
            };
            flags.extend(mode);
            flags.extend(caching.filter(|_| tracker.is_caching_set()));
            flags.extend(tracker.options.is_noloop.then_some("noloop"));
            let is_broken = tracker.options.redirect.is_some_and(|id| self.find_client(id).is_none());
            flags.extend(is_broken.then_some("broken_redirect"));
            prefixes = tracker.options.prefixes.as_slice();
        }
        self.reply_now(record, |out| {
            write::map(out, self.version, 3);
            write::bulk(out, b"flags");
            write::set(out, self.version, flags.len());
            flags.iter().for_each(|flag| write::bulk(out, flag.as_bytes()));
            write::bulk(out, b"redirect");
            write::integer(out, self.tracking_redirect());
            write::bulk(out, b"prefixes");
            write::array(out, prefixes.len());
            prefixes.iter().for_each(|prefix| write::bulk(out, prefix));
        })
    }

    /// Returns the reply to `CLIENT GETREDIR`: -1 without tracking, 0 for tracking without redirection, or a client id.
    pub(super) fn tracking_redirect(&self) -> i64 {
        let redirect = |tracker: &Rc<Tracker>| tracker.options.redirect.unwrap_or(0) as i64;
        self.tracker.as_ref().map_or(-1, redirect)
    }

    /// Returns the tracker if the client's requests use its connections.
    pub(super) fn active_tracker(&self) -> Option<&Rc<Tracker>> {
        self.tracker.as_ref().filter(|tracker| tracker.is_active())
    }

    /// Sends the client's `CLIENT CACHING` ahead of the current command, on a connection that the session already holds.
    pub(super) fn send_caching(&self, conn: &Conn) {
        self.tracker.iter().for_each(|tracker| tracker.send_caching(conn));
    }

    /// Ends the effect of `CLIENT CACHING` after a command. As in Redis, it lasts through `CLIENT` commands and a transaction.
    pub(super) fn end_caching(&self, request: Request<'_>) {
        if let Some(tracker) = &self.tracker
            && !self.is_in_txn()
            && !request.is(0, "client")
        {
            tracker.set_caching(false);
        }
    }
}

/// Parses `CLIENT TRACKING` with the rules of Redis, and adds the prefixes of the `current` options. Returns `None` for `OFF`.
fn parse(request: Request<'_>, current: Option<&Options>) -> Result<Option<Options>, String> {
    let mut options = Options::default();
    let [mut is_broadcast, mut is_opt_in, mut is_opt_out] = [false; 3];
    let mut rest = 3..request.args.len();
    while let Some(at) = rest.next() {
        match () {
            () if request.is(at, "bcast") => is_broadcast = true,
            () if request.is(at, "optin") => is_opt_in = true,
            () if request.is(at, "optout") => is_opt_out = true,
            () if request.is(at, "noloop") => options.is_noloop = true,
            () if request.is(at, "prefix") && rest.next().is_some() => add_prefix(&mut options.prefixes, request.arg(at + 1))?,
            () if request.is(at, "redirect") && rest.next().is_some() => {
                if options.redirect.is_some() {
                    return Err("ERR A client can only redirect to a single other client".into());
                }
                let id = number(request.arg(at + 1)).ok_or("ERR value is not an integer or out of range")?;
                options.redirect = Some(u64::try_from(id).map_err(|_negative| NO_SUCH_TARGET)?);
            }
            () => return Err("ERR syntax error".into()),
        }
    }
    if request.is(2, "off") {
        return Ok(None);
    }
    let switch = |what: &str| {
        format!(
            "ERR You can't switch {what} before disabling tracking for this client, and then re-enabling it with a \
             different mode."
        )
    };
    let old_mode = current.map(|current| current.mode);
    options.mode = match (is_broadcast, is_opt_in, is_opt_out) {
        _ if !request.is(2, "on") => return Err("ERR syntax error".into()),
        (false, ..) if !options.prefixes.is_empty() => return Err("ERR PREFIX option requires BCAST mode to be enabled".into()),
        _ if old_mode.is_some_and(|old| (old == Mode::Broadcast) != is_broadcast) => return Err(switch("BCAST mode on/off")),
        (true, false, false) => Mode::Broadcast,
        (false, true, true) => return Err("ERR You can't specify both OPTIN mode and OPTOUT mode".into()),
        (true, ..) => return Err("ERR OPTIN and OPTOUT are not compatible with BCAST".into()),

        (false, true, false) if old_mode != Some(Mode::OptOut) => Mode::OptIn,
        (false, false, true) if old_mode != Some(Mode::OptIn) => Mode::OptOut,
        (false, false, false) => Mode::Reads,
        (false, ..) => return Err(switch("OPTIN/OPTOUT mode")),
    };
    if is_broadcast && options.prefixes.is_empty() {
        options.prefixes.push(Vec::new());
    }
    for prefix in current.iter().flat_map(|current| &current.prefixes) {
        add_prefix(&mut options.prefixes, prefix)?;
    }
    options.prefixes.sort();
    Ok(Some(options))
}

fn add_prefix(prefixes: &mut Vec<Vec<u8>>, prefix: &[u8]) -> Result<(), String> {
    if prefixes.len() == PREFIXES_MAX || prefixes.iter().map(Vec::len).sum::<usize>() + prefix.len() > PREFIX_BYTES_MAX {
        return Err(format!(
            "ERR a client can track at most {PREFIXES_MAX} prefixes, with {PREFIX_BYTES_MAX} bytes in total"
        ));
    }
    match prefixes
        .iter()
        .find(|known| known.starts_with(prefix) || prefix.starts_with(known))
    {
        None => prefixes.push(prefix.to_vec()),
        Some(known) if known == prefix => {}
        Some(known) => {
            let [known, prefix] = [known.as_slice(), prefix].map(String::from_utf8_lossy);
            return Err(format!(
                "ERR Prefix '{known}' overlaps with prefix '{prefix}'. Prefixes for a single client must not overlap."
            ));
        }
    }
    Ok(())
}
