//! Checks a revocation of certificates before it is proposed, because nothing can undo it (RFC 38). It is pure.

use std::collections::BTreeSet;

use base::WallTime;
use proto::ferrite_tenant::{Certificate, ConfirmResponse, Revocation, RevokeCertificates};
use proto::revocation::{self, PER_REQUEST_MAX};

/// A time further ahead of PD's clock would also revoke the certificates that replace the revoked ones.
const CLOCK_SKEW_MS_MAX: u64 = 5 * 60 * 1000;

/// Limits the revocations that name no CA to those that the cluster trusts, so that a copy of them does not affect an unrelated
/// cluster with the same names. Then fails if they would lock out the caller or one of `nodes`, which are those that respond.
pub(super) fn prepare(
    request: &mut RevokeCertificates,
    caller: Option<&Certificate>,
    nodes: &[(&str, ConfirmResponse)],
    now: WallTime,
) -> Result<(), String> {
    if !(1..=PER_REQUEST_MAX).contains(&request.revocations.len()) {
        return Err(format!(
            "expected 1 to {PER_REQUEST_MAX} revocations, but got {}",
            request.revocations.len()
        ));
    }
    let trusted = BTreeSet::from_iter(nodes.iter().flat_map(|(_, node)| &node.authorities));
    let mut scoped = Vec::new();
    for entry in std::mem::take(&mut request.revocations) {
        if entry.serial.is_empty() && entry.issued_before_ms > now.0 + CLOCK_SKEW_MS_MAX {
            let (name, seconds) = (entry.name, (entry.issued_before_ms - now.0) / 1000);
            return Err(format!(
                "the revocation of {name:?} is {seconds} s ahead of PD's clock; correct the clocks"
            ));
        }
        if request.is_copy || !entry.authority.is_empty() || trusted.is_empty() {
            scoped.push(entry);
        } else {
            scoped.extend(trusted.iter().map(|&authority| Revocation {
                authority: authority.clone(),
                ..entry.clone()
            }));
        }
    }
    revocation::merge(&mut request.revocations, &scoped);
    let revoked_name = |certificate: Option<&Certificate>| {
        let revoked = certificate.filter(|certificate| revocation::is_revoked(&request.revocations, certificate));
        revoked.map(|certificate| certificate.names.join(","))
    };
    if let Some(name) = revoked_name(caller) {
        return Err(format!(
            "this would revoke the caller's own certificate {name:?}; issue a new one, and use that instead"
        ));
    }
    let locked_out = Vec::from_iter(
        nodes
            .iter()
            .filter_map(|(label, node)| Some((label, revoked_name(node.certificate.as_ref())?))),
    );
    match locked_out.first() {
        Some((label, name)) if !request.force || locked_out.len() == nodes.len() => Err(format!(
            "this would lock out {label}, which is running with the certificate {name:?}; first give it a new certificate or \
             stop it, see docs/operate/leaked-certificate.md"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All certificates were issued at time 10. Returns the CAs of the resulting entries.
    fn prepared(revocations: &[Revocation], force: bool) -> Result<Vec<String>, String> {
        let certificate = |name: &str| Certificate {
            names: vec![name.to_owned()],
            authority: "old".to_owned(),
            serial: "01".to_owned(),
            issued_ms: 10,
        };
        let nodes = [("db-1", "old"), ("db-2", "new")].map(|(name, trusted)| {
            let (certificate, authorities) = (Some(certificate(name)), vec![trusted.to_owned()]);
            (
                name,
                ConfirmResponse {
                    certificate,
                    authorities,
                    ..ConfirmResponse::default()
                },
            )
        });
        let mut request = RevokeCertificates {
            revocations: revocations.to_vec(),
            force,
            is_copy: false,
        };
        prepare(&mut request, Some(&certificate("admin")), &nodes, WallTime(20))?;
        Ok(request.revocations.into_iter().map(|entry| entry.authority).collect())
    }

    #[test]
    fn the_caller_and_running_nodes_are_not_locked_out() {
        let of = |name| Revocation::of_name(name, 11);
        assert!(prepared(&[of("admin")], true).unwrap_err().contains("own certificate"));
        assert!(prepared(&[of("db-2")], false).unwrap_err().contains("lock out db-2"));
        assert!(
            prepared(&[of("db-1"), of("db-2")], true)
                .unwrap_err()
                .contains("lock out db-1")
        );
        assert!(
            prepared(&[Revocation::of_name("app", u64::MAX)], true)
                .unwrap_err()
                .contains("clock")
        );
        prepared(&[of("db-2")], true).unwrap();
    }

    #[test]
    fn a_revocation_applies_to_the_cas_of_its_cluster() {
        assert_eq!(prepared(&[Revocation::of_name("admin", 10)], false).unwrap(), ["new", "old"]);
        let foreign = Revocation {
            authority: "foreign".to_owned(),
            ..Revocation::of_name("admin", 11)
        };
        assert_eq!(prepared(&[foreign], false).unwrap(), ["foreign"]);
    }
}
