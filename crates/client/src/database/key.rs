//! The forms of keys and ranges that a database accepts.

use std::ops::{Range, RangeFrom, RangeFull, RangeTo};

use bytes::Bytes;

use crate::KeyRange;
use crate::tuple::{self, Element, Tuple};

/// Text, bytes or a [tuple](mod@crate::tuple), such as `"greeting"` or `("user", 7)`.
pub trait Key: Sized {
    /// Returns the bytes that the cluster stores.
    fn into_key(self) -> Bytes;

    /// Returns the keys that have this one as their prefix.
    fn into_prefix(self) -> KeyRange {
        KeyRange::prefix(self.into_key())
    }
}

/// A prefix such as `"user/"`, or a range such as `"a".."m"`. The prefix `("user",)` matches the longer tuples that begin with
/// `"user"`.
pub trait Keys {
    fn into_range(self) -> KeyRange;
}

impl<T: AsRef<[u8]> + ?Sized> Key for &T {
    fn into_key(self) -> Bytes {
        Bytes::copy_from_slice(self.as_ref())
    }
}

impl Key for Bytes {
    fn into_key(self) -> Bytes {
        self
    }
}

impl Key for String {
    fn into_key(self) -> Bytes {
        self.into()
    }
}

impl Key for Vec<u8> {
    fn into_key(self) -> Bytes {
        self.into()
    }
}

macro_rules! tuple_keys {
    ($([$($element:ident)*] $type:ty;)+) => {$(
        impl<$($element: Into<Element>),*> Key for $type {
            fn into_key(self) -> Bytes {
                tuple::pack(self)
            }

            fn into_prefix(self) -> KeyRange {
                tuple::range(self)
            }
        }
    )+};
}

tuple_keys! {
    [] Tuple;
    [A] (A,);
    [A B] (A, B);
    [A B C] (A, B, C);
    [A B C D] (A, B, C, D);
    [A B C D E] (A, B, C, D, E);
    [A B C D E F] (A, B, C, D, E, F);
    [A B C D E F G] (A, B, C, D, E, F, G);
    [A B C D E F G H] (A, B, C, D, E, F, G, H);
}

impl<K: Key> Keys for K {
    fn into_range(self) -> KeyRange {
        self.into_prefix()
    }
}

impl Keys for KeyRange {
    fn into_range(self) -> KeyRange {
        self
    }
}

impl<K: Key> Keys for Range<K> {
    fn into_range(self) -> KeyRange {
        (self.start.into_key()..self.end.into_key()).into()
    }
}

impl<K: Key> Keys for RangeFrom<K> {
    fn into_range(self) -> KeyRange {
        (self.start.into_key()..).into()
    }
}

impl<K: Key> Keys for RangeTo<K> {
    fn into_range(self) -> KeyRange {
        (..self.end.into_key()).into()
    }
}

impl Keys for RangeFull {
    fn into_range(self) -> KeyRange {
        self.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_selects_its_prefix_and_a_range_its_bounds() {
        assert_eq!("a/".into_range(), KeyRange::from("a/".."a0"));
        assert_eq!(("a",).into_range(), tuple::range(("a",)));
        let range = (("a", 9)..("a", 11)).into_range();
        let found = [8, 9, 10, 11].map(|number| range.contains(&("a", number).into_key()));
        assert_eq!(found, [false, true, true, false]);
    }
}
