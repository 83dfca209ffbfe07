//! The bugs that the recovery model can inject into the roles ([`mod@base::injected_bugs`]).

base::injected_bugs! {
    /// A bug that the recovery model must detect.
    pub enum Bug {
        /// The status shows neither fenced keys nor an unfinished switchover.
        SwitchoverIgnored = "role-ignores-switchover",
        /// A standby accepts an admin's changes, which its follower then undoes.
        AdminChangesAllowed = "role-allows-admin-changes",
        /// The status advises a promotion, although the primary may be working.
        PromoteAdvised = "role-advises-promote",
    }
}
