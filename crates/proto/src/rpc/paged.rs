//! Divides the responses that list PD's state into pages.
//!
//! A cursor would let the state change between two pages, so a backup could store grants that never applied together. All pages
//! therefore travel in one call. The client sends [`HEADER`], and the server returns the number of pages in the same header. Each
//! page is a valid response with a part of the lists, and the last one also has the other fields. Protobuf's rule for merging
//! messages joins them. If either side does not know the header, the call is a plain unary one.

use http::HeaderName;
use prost::Message;

use crate::{ferrite_pd, ferrite_tenant, page, pdpb};

pub const HEADER: HeaderName = HeaderName::from_static("ferrite-pages");

/// Limits the sum of a response's pages. It equals the limit of PD's whole state.
pub const TOTAL_BYTES_MAX: usize = 512 << 20;

/// A message with lists. `build.rs` names the responses among them.
pub trait Paged: Message + Default {
    /// Moves the first items of the lists to the empty `page`, until they have used up `room`.
    fn move_items(&mut self, page: &mut Self, room: &mut usize);

    fn into_pages(mut self) -> Vec<Self> {
        let mut pages = Vec::new();
        let mut has_items = true;
        while has_items && self.encoded_len() > page::BYTES {
            let (mut page, mut room) = (Self::default(), page::BYTES);
            self.move_items(&mut page, &mut room);
            pages.push(page);
            has_items = room == 0;
        }
        pages.push(self);
        pages
    }
}

/// Takes each message's lists, and after a semicolon the fields that have further lists.
macro_rules! paged {
    ($($message:ty { $($list:ident),+ $(; $($inner:ident),+)? })*) => {$(
        impl Paged for $message {
            fn move_items(&mut self, page: &mut Self, room: &mut usize) {
                $(page.$list = take_items(&mut self.$list, room);)+
                $($(if let Some(inner) = &mut self.$inner {
                    inner.move_items(page.$inner.get_or_insert_default(), room);
                })+)?
            }
        }
    )*};
}

paged! {
    ferrite_pd::HotAnswer { stores, regions }
    ferrite_pd::KeyspacesAnswer { keyspaces }
    ferrite_pd::OperatorsAnswer { operators }
    ferrite_pd::Scheduling { rules, rule_groups, label_rules, store_limits, store_settings }
    ferrite_pd::SchedulingAnswer { rules; scheduling }
    ferrite_tenant::DescribeResponse { keyspaces, usage; policy, history }
    ferrite_tenant::History { events }
    ferrite_tenant::Policy { grants, keyspaces, revocations }
    ferrite_tenant::SyncResponse { allowances, replaced, edits; policy }
    pdpb::GetAllKeyspacesGcStatesResponse { gc_states, global_gc_barriers }
}

fn take_items<T: Message>(items: &mut Vec<T>, room: &mut usize) -> Vec<T> {
    let mut count = 0;
    while *room > 0 && count < items.len() {
        *room = room.saturating_sub(prost::encoding::message::encoded_len(1, &items[count]));
        count += 1;
    }
    items.drain(..count).collect()
}
