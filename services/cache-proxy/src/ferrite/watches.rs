//! The keys that a client watches. `WATCH` adds them when the [`Lane`](super::Lane) reaches it, and `EXEC` takes them.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};

use redis_model::Watch;

use super::Store;

#[derive(Default)]
pub(crate) struct Watches {
    /// The size of the requests so far, for the session's limit.
    pub bytes: Cell<usize>,
    /// The `WATCH` commands that have not succeeded.
    unconfirmed: Cell<usize>,
    tokens: RefCell<Vec<(Weak<Store>, Vec<Watch>)>>,
}

impl Watches {
    /// Counts a queued `WATCH`. Unless it is confirmed, `EXEC` fails.
    pub fn expect(&self) {
        self.unconfirmed.set(self.unconfirmed.get() + 1);
    }

    pub(super) fn confirm(&self, store: &Rc<Store>, tokens: Vec<Watch>) {
        self.unconfirmed.set(self.unconfirmed.get() - 1);
        self.tokens.borrow_mut().push((Rc::downgrade(store), tokens));
    }

    /// Returns the tokens for an `EXEC` on `store`. Returns `None` if a key may have changed unnoticed, because its `WATCH`
    /// failed or came before a reload.
    pub(super) fn take(&self, store: &Rc<Store>) -> Option<Vec<Watch>> {
        let tokens = self.tokens.take();
        let is_valid = self.unconfirmed.get() == 0 && tokens.iter().all(|(of, _)| of.as_ptr() == Rc::as_ptr(store));
        is_valid.then(|| tokens.into_iter().flat_map(|(_, tokens)| tokens).collect())
    }
}
