//! The health model, from which `ferrite ctl status`, `/ready`, the dashboard and the alerts derive.
//!
//! ```text
//! Readiness ─> /ready
//! WriteState, Requests ─> ctl safe-to-stop
//!     │ reported by the agent
//!     v
//! Cluster ─ checks ─> Findings ─> Health ─> ctl status, /status, the page
//!                        │           └────> ferrite_health_condition ─> docs/alerts.yml
//!                        └─> Journal ─> events, and since when a condition holds
//! ```
//!
//! To add a condition, add a row to `condition.rs`, a check to `checks.rs`, a rule to `docs/alerts.yml`, a row to
//! `docs/reference/health-codes.md` and a case to `tests/cluster/tests/suite/remedies`. The tests fail until all agree. Messages
//! must not contain keys.

mod checks;
mod condition;
pub(crate) mod lag;
pub(crate) mod links;
pub(crate) mod metrics;
pub(crate) mod readiness;
pub(crate) mod requests;
#[cfg(test)]
pub(crate) mod tests;
pub(crate) mod writes;
pub(crate) mod zones;

use serde::{Deserialize, Serialize};

pub(crate) use self::checks::findings;
pub use self::condition::Condition;
use crate::journal::Journal;

/// A reason names this many nodes, and counts the rest.
const NAMES_MAX: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Healthy,
    Degraded,
    Critical,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Requests fail.
    Critical,
    /// Requests succeed, but an operator must act.
    Warning,
    /// Does not affect the verdict.
    Notice,
}

impl Severity {
    pub fn name(self) -> &'static str {
        match self {
            Severity::Critical => "critical",
            Severity::Warning => "warning",
            Severity::Notice => "notice",
        }
    }
}

/// A condition that holds, for all the nodes that it affects.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Reason {
    pub severity: Severity,
    /// A stable name for scripts, such as `store_down`.
    pub code: String,
    pub message: String,
    pub action: String,
    /// The addresses of the affected nodes.
    #[serde(default)]
    pub nodes: Vec<String>,
    /// When it was first observed, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub since_ms: Option<u64>,
}

impl Reason {
    pub fn is(&self, condition: Condition) -> bool {
        self.code == condition.code() && self.severity == condition.severity()
    }

    /// Merges findings of one condition.
    fn of(findings: &[Finding], journal: &Journal) -> Reason {
        let first = &findings[0];
        let mut message = first.message();
        for finding in findings.iter().take(NAMES_MAX).skip(1) {
            message = format!("{message}, {}", finding.text);
        }
        if findings.len() > NAMES_MAX {
            message = format!("{message} and {} more", findings.len() - NAMES_MAX);
        }
        let since = |finding: &Finding| journal.since_ms(finding.condition, finding.node.as_deref());
        Reason {
            severity: first.condition.severity(),
            code: first.condition.code().to_owned(),
            message,
            action: first.action.clone().unwrap_or_else(|| first.condition.action().to_owned()),
            nodes: findings.iter().filter_map(|finding| finding.node.clone()).collect(),
            since_ms: findings.iter().filter_map(since).min(),
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Health {
    pub verdict: Verdict,
    /// The most severe first.
    pub reasons: Vec<Reason>,
}

impl Health {
    pub(crate) fn of(mut findings: Vec<Finding>, journal: &Journal) -> Health {
        findings.sort_by_key(|finding| finding.condition);
        let groups = findings.chunk_by(|a, b| a.condition == b.condition && a.node.is_some() && b.node.is_some());
        let reasons: Vec<_> = groups.map(|group| Reason::of(group, journal)).collect();
        let verdict = match reasons.first().map(|reason| reason.severity) {
            Some(Severity::Critical) => Verdict::Critical,
            Some(Severity::Warning) => Verdict::Degraded,
            Some(Severity::Notice) | None => Verdict::Healthy,
        };
        Health { verdict, reasons }
    }

    /// The health as seen by a node that reaches no PD member.
    pub(crate) fn without_pd(error: &crate::Error) -> Health {
        let finding = Finding::with_detail(Condition::PdUnreachable, error);
        Health::of(vec![finding], &Journal::default())
    }

    /// Returns true if the store or PD member at `address` is down.
    pub fn is_down(&self, address: &str) -> bool {
        let codes = [Condition::StoreDown, Condition::PdMemberDown].map(Condition::code);
        let down = self.reasons.iter().filter(|reason| codes.contains(&reason.code.as_str()));
        down.flat_map(|reason| &reason.nodes).any(|node| node == address)
    }
}

/// One occurrence of a condition.
pub(crate) struct Finding {
    pub condition: Condition,
    /// The address of the affected node, if there is one.
    pub node: Option<String>,
    /// With a node: its name and details, which follow the condition's title. Otherwise the whole message.
    pub text: String,
    /// Replaces the condition's action.
    pub action: Option<String>,
}

impl Finding {
    pub fn new(condition: Condition) -> Finding {
        Finding::with_message(condition, condition.title().to_owned())
    }

    pub fn with_detail(condition: Condition, detail: impl std::fmt::Display) -> Finding {
        Finding::with_message(condition, format!("{}: {detail}", condition.title()))
    }

    pub fn with_message(condition: Condition, text: String) -> Finding {
        Finding {
            condition,
            node: None,
            text,
            action: None,
        }
    }

    pub fn on_node(condition: Condition, address: &str, text: String) -> Finding {
        Finding {
            node: Some(address.to_owned()),
            ..Finding::with_message(condition, text)
        }
    }

    pub fn message(&self) -> String {
        match self.node {
            Some(_) => format!("{}: {}", self.condition.title(), self.text),
            None => self.text.clone(),
        }
    }
}

/// Formats a Unix time for a message.
pub(crate) fn format_time(seconds: u64) -> String {
    let time = jiff::Timestamp::from_second(seconds.try_into().unwrap_or(i64::MAX));
    time.unwrap_or(jiff::Timestamp::MAX).to_string()
}
