//! The bugs that the recovery model must find. See [`base::injected_bugs`](mod@base::injected_bugs).

base::injected_bugs! {
    /// A bug in the handling of stored backups.
    pub enum Bug {
        /// `--to-time latest` restores the end of the log, although a backup is newer.
        LatestIgnoresBackups = "latest-ignores-backups",
        /// The catalog of a destination lacks the schedules below it.
        CatalogSkipsSchedules = "catalog-skips-schedules",
        /// A backup in a schedule's own directory hides the schedule's backups and its log.
        StrayBackupHidesDirectory = "stray-backup-hides-directory",
        /// What a copy has written still counts after the original has claimed the directory.
        TakeoverKeepsForeignHistory = "takeover-keeps-foreign-history",
    }
}
