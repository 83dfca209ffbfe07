//! The text protocol with its meta commands.

use super::frame::{self, Command, Kind, Meta, Text, is_key};
use super::scan::{Expected, Form, Quiet};
use super::{NO_MS, Session, stats};
use crate::conn::Pending;
use crate::join::{Join, JoinKind};
use crate::meter::RequestRecord;
use crate::net::Step;
use crate::pool::TEXT;
use crate::session::{End, is_http};

/// The reply to the retrieval commands.
const ITEMS: Expected = Expected {
    form: Form::Items,
    quiet: Quiet::Nothing,
};

fn first_word(line: &[u8]) -> Option<&[u8]> {
    line.split(|byte| *byte == b' ').next()
}

impl Session {
    pub(super) fn text(&mut self, bytes: &[u8]) -> Result<Step, End> {
        if self.view.store.is_none()
            && let Some((key, line)) = frame::single_get(bytes)
        {
            self.searched = 0;
            self.get_one(key, line);
            return Ok(Step::Consumed(line.len()));
        }
        let bytes_max = self.view.config.request_max.as_usize();
        // A long line arrives in many reads. Searching it from the start each time would take quadratic time.
        let unsearched = bytes.get(std::mem::take(&mut self.searched)..).unwrap_or_default();
        if bytes.len() < frame::line_max(bytes, bytes_max) && memchr::memchr(b'\n', unsearched).is_none() {
            self.searched = bytes.len();
            return Ok(Step::More(bytes.len() + 1));
        }
        match frame::text(bytes, bytes_max) {
            Text::More(needed) => Ok(Step::More(needed)),
            Text::Command(command) => self.command(&command).map(|()| Step::Consumed(command.len)),
            Text::Invalid(_, len) if first_word(bytes.get(..len).unwrap_or_default()).is_some_and(is_http) => Err(End::Quit),
            Text::Invalid(answer, len) => {
                self.line(answer);
                Ok(Step::Consumed(len))
            }
            Text::Fatal(answer) => {
                self.line(answer);
                Err(End::Malformed)
            }
        }
    }

    fn command(&mut self, command: &Command<'_>) -> Result<(), End> {
        let (words, block) = (&command.words, command.block);
        match command.kind {
            Kind::Get(first) => self.get(words, first),
            Kind::Meta | Kind::MetaStore => self.meta(command),
            Kind::Local => return self.local(words),
            Kind::Plain | Kind::Store(_) => self.single(words, block),
        }
        Ok(())
    }

    pub(crate) fn line(&self, text: &str) {
        self.mailbox.reply_now(RequestRecord::new(u16::MAX), |out| {
            out.extend_from_slice(text.as_bytes());
            out.extend_from_slice(b"\r\n");
        });
    }

    pub(super) fn record(&self, name: &[u8], key: &[u8]) -> RequestRecord {
        self.pool.meter.touch(key);
        RequestRecord::new(super::counter(name)).with_key(key)
    }

    /// Handles a command with one key and a reply of one line.
    fn single(&mut self, words: &[&[u8]], block: &[u8]) {
        let is_noreply = words.last() == Some(&&b"noreply"[..]);
        let words = if is_noreply {
            words.get(..words.len() - 1).unwrap_or_default()
        } else {
            words
        };
        // The second word is always the key, even if it is `noreply`.
        if words.len() > 2 && has_second_noreply(words) {
            return;
        }
        let Some(key) = words.get(1).filter(|key| is_key(key)) else {
            if !is_noreply {
                self.line("CLIENT_ERROR bad command line format");
            }
            return;
        };
        let expected = Expected {
            form: Form::Line,
            quiet: if is_noreply { Quiet::Everything } else { Quiet::Nothing },
        };
        self.send(words, key, block, expected);
    }

    fn send(&mut self, words: &[&[u8]], key: &[u8], block: &[u8], expected: Expected) {
        let mut request = Vec::with_capacity(block.len() + 64);
        join(&mut request, words);
        request.extend_from_slice(block);
        let record = self.record(words.first().copied().unwrap_or_default(), key);
        self.pool.meter.check_size(key, request.len());
        if self.view.store.is_some() {
            return self.send_to_store(words, key, block, expected, record);
        }
        let index = self.pool.find(&self.view, key);
        let number = self.mailbox.expect(record);
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.expected = expected;
        let node = self.view.nodes.get(usize::from(index));
        if let Some(node) = node.filter(|node| expected.form == Form::MetaStore && node.lacks_ms.get()) {
            // The server may have been upgraded. Each new connection checks the version again.
            let _reconnected = node.shared(&self.pool, TEXT, self.mailbox.id);
            return pending.fail(&format!("ERR server {} failed: {NO_MS}", node.addr));
        }
        self.pool.send(node, TEXT, self.mailbox.id, &request, pending);
    }

    /// Forwards `line`, a `get` of only `key`.
    fn get_one(&self, key: &[u8], line: &[u8]) {
        let node = self.view.nodes.get(usize::from(self.pool.find(&self.view, key)));
        let number = self.mailbox.expect_with(|| self.record(b"get", key));
        let mut pending = Pending::new(Some(&self.mailbox), number, 0);
        pending.expected = ITEMS;
        match node.and_then(|node| node.shared(&self.pool, TEXT, self.mailbox.id)) {
            Some(conn) => conn.send_get(key, pending),
            None => self.pool.send(node, TEXT, self.mailbox.id, line, pending),
        }
    }

    /// Keys are split by server, and the items are joined. The keys of a server that fails are misses.
    fn get(&mut self, words: &[&[u8]], first: usize) {
        let keys = words.get(first..).unwrap_or_default();
        if keys.is_empty() {
            return self.line("ERROR");
        }
        if !keys.iter().all(|key| is_key(key)) {
            return self.line("CLIENT_ERROR bad command line format");
        }
        if self.view.store.is_some() {
            let record = self.record(
                words.first().copied().unwrap_or_default(),
                keys.first().copied().unwrap_or_default(),
            );
            return self.send_to_store(words, b"", b"", ITEMS, record);
        }
        if let [key] = keys {
            return self.send(words, key, b"", ITEMS);
        }
        let mut parts: Vec<(u16, Vec<&[u8]>)> = Vec::new();
        for key in keys {
            let index = self.pool.find(&self.view, key);
            match parts.iter_mut().find(|(known, _)| *known == index) {
                Some((_, list)) => list.push(key),
                None => parts.push((index, vec![key])),
            }
        }
        let record = self.record(
            words.first().copied().unwrap_or_default(),
            keys.first().copied().unwrap_or_default(),
        );
        let join_all = Join::new(JoinKind::Items, parts.len() as u16);
        let number = self.mailbox.expect_join(join_all, record);
        for (part, (index, keys)) in parts.iter().enumerate() {
            let mut request = Vec::new();
            let mut line: Vec<&[u8]> = words.get(..first).unwrap_or_default().to_vec();
            line.extend_from_slice(keys);
            join(&mut request, &line);
            let mut pending = Pending::new(Some(&self.mailbox), number, part as u16);
            pending.expected = ITEMS;
            let node = self.view.nodes.get(usize::from(*index));
            self.pool.send(node, TEXT, self.mailbox.id, &request, pending);
        }
    }

    /// Forwards a meta command without its `q`, so that every request gets a reply. The proxy drops the replies that the client
    /// suppressed.
    fn meta(&mut self, command: &Command<'_>) {
        let Meta { key, non_quiet, quiet } = match frame::meta(command) {
            Ok(meta) => meta,
            Err(answer) => return self.line(answer),
        };
        let form = match command.kind {
            Kind::MetaStore => Form::MetaStore,
            _ => Form::Meta,
        };
        self.send(&non_quiet, &key, command.block, Expected { form, quiet });
    }

    fn local(&mut self, words: &[&[u8]]) -> Result<(), End> {
        let is_noreply = words.last() == Some(&&b"noreply"[..]);
        match words.first().copied().unwrap_or_default() {
            b"mn" => self.line("MN"),
            b"version" => self.line(&format!("VERSION 1.6.18-ferrite-{}", env!("CARGO_PKG_VERSION"))),
            b"verbosity" if !(2..=3).contains(&words.len()) => self.line("ERROR"),
            b"verbosity" if is_noreply => {}
            b"verbosity" => self.line("OK"),
            b"quit" => return Err(End::Quit),
            b"flush_all" => self.flush_all(words, is_noreply),
            b"stats" if is_noreply => self.line("ERROR"),
            _ => self.stats(words, None),
        }
        Ok(())
    }

    fn flush_all(&mut self, words: &[&[u8]], is_noreply: bool) {
        if !self.view.config.admin && is_noreply {
            return;
        }
        if !self.view.config.admin {
            return self.line("CLIENT_ERROR flush_all runs on all servers: set admin = true in the pool's configuration");
        }
        let words = if is_noreply {
            words.get(..words.len() - 1).unwrap_or_default()
        } else {
            words
        };
        if has_second_noreply(words) {
            return;
        }
        let quiet = if is_noreply { Quiet::Everything } else { Quiet::Nothing };
        if self.view.store.is_some() {
            if words.get(1).is_some_and(|delay| delay.iter().any(|byte| *byte != b'0')) {
                if !is_noreply {
                    self.line(&format!("CLIENT_ERROR {}", super::NO_DELAY));
                }
                return;
            }
            let expected = Expected { form: Form::Line, quiet };
            return self.clear_store(expected, RequestRecord::new(super::counter(b"flush_all")));
        }
        let mut request = Vec::new();
        join(&mut request, words);
        if is_noreply {
            // There is no reply, so nothing needs to be joined.
            for node in &self.view.nodes {
                let number = self.mailbox.expect(RequestRecord::new(super::counter(b"flush_all")));
                let mut pending = Pending::new(Some(&self.mailbox), number, 0);
                pending.expected = Expected { form: Form::Line, quiet };
                self.pool.send(Some(node), TEXT, self.mailbox.id, &request, pending);
            }
            return;
        }
        self.fan_out(words, Form::Line, JoinKind::Line);
    }

    /// Sends a line to every server, and joins the replies.
    fn fan_out(&self, words: &[&[u8]], form: Form, kind: JoinKind) {
        let mut request = Vec::new();
        join(&mut request, words);
        let nodes = &self.view.nodes;
        let record = RequestRecord::new(super::counter(words.first().copied().unwrap_or_default()));
        let number = self.mailbox.expect_join(Join::new(kind, nodes.len() as u16), record);
        for (part, node) in nodes.iter().enumerate() {
            let mut pending = Pending::new(Some(&self.mailbox), number, part as u16);
            pending.expected.form = form;
            if form == Form::Stats && self.view.topology.is_unhealthy(&node.addr) {
                // Do not wait for the statistics of an unhealthy server.
                pending.fail(&node.unreachable_error());
            } else {
                self.pool.send(Some(node), TEXT, self.mailbox.id, &request, pending);
            }
        }
    }

    /// Replies with the proxy's own statistics or, in admin mode, with the sums over all servers. If `stats` has arguments, the
    /// servers' replies are concatenated. `opaque` is set for a binary request.
    pub(super) fn stats(&self, words: &[&[u8]], opaque: Option<u32>) {
        if !self.view.config.admin || self.view.store.is_some() {
            let own = stats::encode(&stats::own(&self.pool, &self.view), opaque);
            let record = RequestRecord::new(super::counter(b"stats"));
            return self.mailbox.reply_now(record, |out| out.extend_from_slice(&own));
        }
        match words.get(1).copied() {
            None => self.fan_out(words, Form::Stats, JoinKind::Stats(opaque)),
            Some(b"reset") => self.fan_out(words, Form::Line, JoinKind::Line),
            Some(_) => self.fan_out(words, Form::Stats, JoinKind::StatsLists),
        }
    }
}

/// Returns true if the command still ends with `noreply` after one was removed. The server would obey it, and the proxy would
/// wait forever for the reply.
fn has_second_noreply(words: &[&[u8]]) -> bool {
    words.len() > 1 && words.last() == Some(&&b"noreply"[..])
}

/// Writes `words` as one line.
pub(super) fn join(out: &mut Vec<u8>, words: &[&[u8]]) {
    for (at, word) in words.iter().enumerate() {
        if at > 0 {
            out.push(b' ');
        }
        out.extend_from_slice(word);
    }
    out.extend_from_slice(b"\r\n");
}
