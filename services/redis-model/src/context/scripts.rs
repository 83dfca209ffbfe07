//! The scripts that are stored in the cluster, as strings of a hidden database.

use std::sync::Arc;

use bytes::Bytes;

use super::{Context, Outcome, SCRIPT_DB};
use crate::value::Value;

impl Context<'_> {
    pub fn scripts(&self) -> Arc<crate::script::Scripts> {
        Arc::clone(&self.shared.scripts)
    }

    /// Returns the source of a script that any proxy has stored.
    pub fn script_get(&mut self, sha: &[u8]) -> Outcome<Option<Bytes>> {
        let name = Bytes::copy_from_slice(sha);
        Ok(self.unchecked(SCRIPT_DB, |cx| cx.item(&name))?.map(|item| item.data))
    }

    pub fn script_put(&mut self, sha: &[u8], source: Bytes) -> Outcome<()> {
        if self.script_get(sha)?.is_some() {
            return Ok(());
        }
        self.write_aside(SCRIPT_DB, |cx| {
            cx.save(&Bytes::copy_from_slice(sha), Value::from_string(source))
        })
    }

    pub fn script_flush(&mut self) -> Outcome<()> {
        self.in_db(SCRIPT_DB, Context::flush)
    }
}
