//! Lists of revoked certificates (RFC 38), which PD, nodes, backups and standbys must all read in the same way.
//!
//! The set of certificates that a list revokes only grows. [`merge`] gives the same result in any order and with any repetition,
//! so copies of a list need no versions, and an old copy cannot undo a revocation.
//!
//! Every `list` here is a result of [`merge`]: it is sorted, and none of its entries covers another.

use crate::ferrite_tenant::{Certificate, Policy, Revocation};

/// The most revocations that PD accepts in one request.
pub const PER_REQUEST_MAX: usize = 1024;

impl Revocation {
    /// Revokes all certificates with this common name that were issued before a Unix time.
    pub fn of_name(name: &str, issued_before_ms: u64) -> Revocation {
        Revocation {
            name: name.to_owned(),
            issued_before_ms,
            ..Revocation::default()
        }
    }

    /// Revokes only this certificate.
    pub fn of_certificate(certificate: &Certificate) -> Revocation {
        Revocation {
            name: certificate.names.first().cloned().unwrap_or_default(),
            authority: certificate.authority.clone(),
            serial: certificate.serial.clone(),
            issued_before_ms: certificate.issued_ms.saturating_add(1),
        }
    }

    fn key(&self) -> (&str, &str, &str) {
        (&self.name, &self.authority, &self.serial)
    }
}

impl Policy {
    /// Returns true if no grant, quota or keyspace state has changed since PD was created or rebuilt.
    pub fn is_untouched(&self) -> bool {
        self.version == 0 || self.has_only_revocations
    }
}

/// A certificate whose CA is unknown counts as one of every CA.
pub fn is_revoked(list: &[Revocation], certificate: &Certificate) -> bool {
    let matches = |entry: &Revocation| {
        certificate.issued_ms < entry.issued_before_ms
            && (entry.serial.is_empty() || entry.serial == certificate.serial)
            && (entry.authority.is_empty() || certificate.authority.is_empty() || entry.authority == certificate.authority)
    };
    let names = certificate.names.iter().map(String::as_str);
    let names = names.chain(certificate.names.is_empty().then_some(""));
    names.flat_map(|name| entries_of(list, name)).any(matches)
}

/// Adds `more`, which may be in any order.
pub fn merge(list: &mut Vec<Revocation>, more: &[Revocation]) {
    let mut all = missing(list, more);
    if all.is_empty() {
        return;
    }
    all.append(list);
    // An entry sorts before those that it covers.
    all.sort_by(|a, b| a.key().cmp(&b.key()).then(b.issued_before_ms.cmp(&a.issued_before_ms)));
    for entry in all {
        if !covers(list, &entry) {
            list.push(entry);
        }
    }
}

/// Returns those of `wanted` that would add something to `list`.
pub fn missing(list: &[Revocation], wanted: &[Revocation]) -> Vec<Revocation> {
    if list == wanted {
        return Vec::new();
    }
    wanted.iter().filter(|entry| !covers(list, entry)).cloned().collect()
}

fn entries_of<'a>(list: &'a [Revocation], name: &str) -> &'a [Revocation] {
    let rest = &list[list.partition_point(|entry| entry.name.as_str() < name)..];
    &rest[..rest.partition_point(|entry| entry.name == name)]
}

fn covers(list: &[Revocation], entry: &Revocation) -> bool {
    let (name, authority, serial) = entry.key();
    let list = entries_of(list, name);
    [(authority, serial), (authority, ""), ("", serial), ("", "")]
        .into_iter()
        .any(|(authority, serial)| {
            let found = list.binary_search_by_key(&(name, authority, serial), Revocation::key);
            found.is_ok_and(|at| list[at].issued_before_ms >= entry.issued_before_ms)
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each bit of `n` selects the value of one field.
    fn entry(n: usize) -> Revocation {
        Revocation {
            name: ["a", "b"][n & 1].to_owned(),
            authority: ["", "ca"][n >> 1 & 1].to_owned(),
            serial: ["", "01"][n >> 2 & 1].to_owned(),
            issued_before_ms: [10, 20][n >> 3 & 1],
        }
    }

    fn certificate(n: usize) -> Certificate {
        Certificate {
            names: vec![["a", "b"][n & 1].to_owned()],
            authority: ["other", "ca"][n >> 1 & 1].to_owned(),
            serial: ["02", "01"][n >> 2 & 1].to_owned(),
            issued_ms: [9, 10][n >> 3 & 1],
        }
    }

    #[test]
    fn an_entry_matches_by_name_ca_serial_number_and_time() {
        let revoked = |n| Vec::from_iter((0..16).filter(|each| is_revoked(&[entry(n)], &certificate(*each))));
        assert_eq!(
            [0, 2, 6, 15].map(revoked),
            [vec![0, 2, 4, 6], vec![2, 6], vec![6], vec![7, 15]]
        );
        let unnamed = Certificate {
            names: Vec::new(),
            ..certificate(0)
        };
        assert!(is_revoked(&[Revocation::of_certificate(&unnamed)], &unnamed));
    }

    #[test]
    fn a_merge_revokes_the_union_in_any_order() {
        for n in 0..1 << 12 {
            let entries = [n, n >> 4, n >> 8].map(entry);
            let (mut at_once, mut reversed) = (Vec::new(), Vec::new());
            merge(&mut at_once, &entries);
            entries.rchunks(1).for_each(|one| merge(&mut reversed, one));
            assert_eq!(at_once, reversed);
            assert_eq!(missing(&at_once, &entries), []);
            for certificate in (0..16).map(certificate) {
                let expected = entries.chunks(1).any(|one| is_revoked(one, &certificate));
                assert_eq!(is_revoked(&at_once, &certificate), expected, "{entries:?} {certificate:?}");
            }
        }
    }
}
