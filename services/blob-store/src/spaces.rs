//! Spaces: named groups of uploads, for statistics and purging.

use std::collections::BTreeMap;

use crate::index::Entry;
use crate::journal::Record;
use crate::store::now;

/// The number of named spaces. The last id is for [`SHARED_SPACE`].
const SPACES_MAX: usize = if cfg!(test) { 16 } else { u16::MAX as usize };
/// How long an empty space keeps its name after an upload requested it, in seconds. This is longer than any upload takes.
const SPACE_KEPT: u32 = 24 * 3600;
/// The space that uploads share when all ids are taken.
pub const SHARED_SPACE: &str = "(others)";

/// The id of a space.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SpaceId(pub u16);

#[derive(Default)]
pub(crate) struct Space {
    pub(crate) name: String,
    pub(crate) blobs: u64,
    pub(crate) stored: u64,
    /// When an upload last requested it since startup, in Unix seconds.
    requested_at: u32,
}

/// The spaces of a store, by id.
pub(crate) struct Spaces(Vec<Space>);

impl Spaces {
    /// Creates the table from the names in the journal.
    pub(crate) fn new(mut names: BTreeMap<u16, String>) -> Spaces {
        let count = names.last_key_value().map_or(0, |(last, _)| usize::from(*last) + 1);
        let space = |id| Space {
            name: names.remove(&(id as u16)).unwrap_or_default(),
            ..Space::default()
        };
        Spaces((0..count).map(space).collect())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Space> {
        self.0.iter()
    }

    /// Returns the records for a journal snapshot.
    pub(crate) fn records(&self) -> Vec<Record> {
        let spaces = self.0.iter().enumerate();
        spaces
            .map(|(id, space)| Record::Space(id as u16, space.name.clone()))
            .collect()
    }

    /// Counts a blob that was added (`sign` 1) or removed (-1).
    pub(crate) fn count(&mut self, entry: &Entry, sign: i64) {
        if let Some(space) = self.0.get_mut(usize::from(entry.space)) {
            space.blobs = space.blobs.wrapping_add_signed(sign);
            space.stored = space.stored.wrapping_add_signed(sign * entry.stored as i64);
        }
    }

    // There are few names and one lookup per request. For ten names, a map would be no faster.
    pub(crate) fn find(&self, name: &str) -> Option<SpaceId> {
        let at = self.0.iter().position(|space| space.name == name)?;
        Some(SpaceId(at as u16))
    }

    /// Returns the space called `name`. If it was just assigned, also returns the record for the journal.
    pub(crate) fn get_or_assign(&mut self, name: &str) -> (SpaceId, Option<Record>) {
        let now = now();
        let is_free = |space: &Space| space.blobs == 0 && space.requested_at.saturating_add(SPACE_KEPT) < now;
        let (at, is_new) = match self.find(name) {
            Some(SpaceId(id)) => (usize::from(id), false),
            None if self.0.len() < SPACES_MAX => (self.0.len(), true),
            None => match self.0.iter().position(is_free) {
                Some(at) => (at, true),
                None if name == SHARED_SPACE => (SPACES_MAX, true),
                None => return self.get_or_assign(SHARED_SPACE),
            },
        };
        if at == self.0.len() {
            self.0.push(Space::default());
        }
        let space = &mut self.0[at];
        space.requested_at = now;
        if is_new {
            name.clone_into(&mut space.name);
        }
        let id = at as u16;
        (SpaceId(id), is_new.then(|| Record::Space(id, name.to_owned())))
    }
}
