//! Combines what the nodes report about their security (RFC 51). It is pure.

use std::collections::BTreeSet;

use proto::ferrite_tenant::{ConfirmResponse, NodeSecurity, Security, Survey};

/// A node's label, and its response to a query if there is one.
pub(super) type Report<'a> = (&'a str, Option<ConfirmResponse>);

/// Returns the names that keep their roles if `caller` closes an open cluster. An empty list of peers has allowed the other nodes,
/// and an empty list of admins the caller.
pub(super) fn roles_to_keep(reports: &[Report<'_>], caller: &[String]) -> Security {
    let has_empty = |list: fn(&NodeSecurity) -> &Vec<String>| settings(reports).any(|node| list(node).is_empty());
    let nodes = node_names(reports);
    let mut kept = Security::default();
    if has_empty(|node| &node.peers) && nodes.len() > 1 {
        kept.peers.extend(nodes.iter().map(|&name| name.clone()));
    }
    if has_empty(|node| &node.admins) {
        kept.admins
            .extend(caller.iter().filter(|name| !nodes.contains(name)).cloned());
    }
    kept
}

/// `implied` has the names for which empty lists stand while the cluster is closed.
pub(super) fn combine(reports: &[Report<'_>], implied: &Security) -> Survey {
    let mut roles = node_names(reports);
    for node in settings(reports) {
        roles.extend(if node.peers.is_empty() { &implied.peers } else { &node.peers });
        roles.extend(if node.admins.is_empty() {
            &implied.admins
        } else {
            &node.admins
        });
        roles.extend(&node.monitors);
    }
    let seen = BTreeSet::from_iter(settings(reports).flat_map(|node| &node.seen_names));
    let agents = BTreeSet::from_iter(settings(reports).flat_map(|node| &node.agent_names));
    let labels = |is_selected: fn(&Option<ConfirmResponse>) -> bool| {
        let selected = reports.iter().filter(|(_, response)| is_selected(response));
        Vec::from_iter(BTreeSet::from_iter(selected.map(|(label, _)| (*label).to_owned())))
    };
    Survey {
        client_names: seen.difference(&roles).map(|&name| name.clone()).collect(),
        agent_names: agents.difference(&roles).map(|&name| name.clone()).collect(),
        role_names: roles.into_iter().cloned().collect(),
        silent_nodes: labels(Option::is_none),
        plain_nodes: labels(|response| {
            let encrypts = |node: &ConfirmResponse| node.security.as_ref().is_some_and(|own| own.encrypts);
            response.as_ref().is_some_and(|node| !encrypts(node))
        }),
        is_open_by_choice: settings(reports).any(|node| node.is_open_by_choice),
        starts_encryption: settings(reports).any(|node| node.starts_encryption),
    }
}

fn settings<'a>(reports: &'a [Report<'_>]) -> impl Iterator<Item = &'a NodeSecurity> {
    reports
        .iter()
        .filter_map(|(_, response)| response.as_ref()?.security.as_ref())
}

fn node_names<'a>(reports: &'a [Report<'_>]) -> BTreeSet<&'a String> {
    let certificates = reports
        .iter()
        .filter_map(|(_, response)| response.as_ref()?.certificate.as_ref());
    certificates.flat_map(|certificate| &certificate.names).collect()
}

#[cfg(test)]
mod tests {
    use proto::ferrite_tenant::Certificate;

    use super::*;

    fn names(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn node<'a>(name: &'a str, admins: &str, seen: &str) -> Report<'a> {
        let response = ConfirmResponse {
            certificate: Some(Certificate {
                names: names(name),
                ..Certificate::default()
            }),
            security: Some(NodeSecurity {
                admins: names(admins),
                monitors: names("scraper"),
                seen_names: names(seen),
                ..NodeSecurity::default()
            }),
            ..ConfirmResponse::default()
        };
        (name, Some(response))
    }

    #[test]
    fn only_empty_lists_leave_roles_to_keep() {
        let reports = [
            node("pd", "", "kv ada app scraper"),
            node("kv", "", "pd cron"),
            ("gone", None),
        ];
        let kept = roles_to_keep(&reports, &names("ada"));
        assert_eq!((&kept.peers, &kept.admins), (&names("kv pd"), &names("ada")));
        let survey = combine(&reports, &kept);
        assert_eq!(survey.client_names, names("app cron"));
        assert_eq!(survey.role_names, names("ada kv pd scraper"));
        assert_eq!((survey.silent_nodes, survey.plain_nodes), (names("gone"), names("kv pd")));

        let reports = [node("db", "ops", ""), node("db", "ops", "")];
        assert_eq!(roles_to_keep(&reports, &names("ops")), Security::default());
    }
}
