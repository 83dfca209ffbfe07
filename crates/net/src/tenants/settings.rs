//! What a node's own configuration says about security, and the names that have connected to it. PD's leader asks for both
//! before it closes the cluster (RFC 51).

use std::collections::BTreeSet;

use proto::ferrite_tenant::NodeSecurity;

use super::Registry;

/// The names that a node remembers, and the length of one that can have a grant.
const SEEN_MAX: usize = 16_384;
const NAME_BYTES_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Settings {
    obstacle: Option<&'static str>,
    /// Without the names that were seen.
    configured: NodeSecurity,
    seen: BTreeSet<String>,
    /// A subset of `seen`.
    agents: BTreeSet<String>,
}

impl Registry {
    /// `obstacle` says why the configuration cannot tell tenants from administrators.
    pub fn configure(&self, configured: NodeSecurity, obstacle: Option<&'static str>) {
        let mut settings = self.0.settings.lock();
        (settings.configured, settings.obstacle) = (configured, obstacle);
    }

    pub fn obstacle(&self) -> Option<&'static str> {
        self.0.settings.lock().obstacle
    }

    /// Returns true if the cluster must require encryption because of this node.
    pub fn starts_encryption(&self) -> bool {
        self.0.settings.lock().configured.starts_encryption
    }

    /// Like [`Registry::obstacle`], for a cluster that cannot record the roles that an empty list gives.
    pub(super) fn obstacle_without_record(&self) -> Option<&'static str> {
        let settings = self.0.settings.lock();
        let lists = [
            (&settings.configured.peers, "security.peer-allowed-cn is empty"),
            (&settings.configured.admins, "security.admin-allowed-cn is empty"),
        ];
        let empty = lists.into_iter().find(|(names, _)| names.is_empty());
        settings.obstacle.or(empty.map(|(_, text)| text).filter(|_| self.has_tls()))
    }

    pub(crate) fn on_connection(&self, names: &[String]) {
        let seen = &mut self.0.settings.lock().seen;
        for name in names {
            if name.len() <= NAME_BYTES_MAX && seen.len() < SEEN_MAX && !seen.contains(name) {
                seen.insert(name.clone());
            }
        }
    }

    pub(super) fn on_agent(&self, names: &[String]) {
        let Settings { seen, agents, .. } = &mut *self.0.settings.lock();
        agents.extend(names.iter().filter(|name| seen.contains(*name)).cloned());
    }

    pub(super) fn report(&self) -> NodeSecurity {
        let settings = self.0.settings.lock();
        NodeSecurity {
            seen_names: settings.seen.iter().cloned().collect(),
            agent_names: settings.agents.iter().cloned().collect(),
            ..settings.configured.clone()
        }
    }
}
