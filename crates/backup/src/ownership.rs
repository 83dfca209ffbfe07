//! [`Ownership`]: which cluster may write to a directory of backups, and which of its files belong to that cluster's history.
//!
//! A directory with a log or a schedule has a subdirectory `OWNER` of [`Record`]s. Their names are their whole content, so one
//! listing reads them, without the encryption key. `recovery::owner` writes them, and explains why they exclude a copy.
//!
//! A directory holds one history until a cluster claims it. That starts a new *term*, whose backups and log segments carry a new
//! [`Branch`]. The branch continues its parent from the last moment that the cluster recognizes as its own:
//!
//! ```text
//!                   fork
//! first branch   a---b---x---y    x and y are foreign: a copy has written them
//!                     \
//! second branch        c---d      the directory's history is a, b, c, d
//! ```

use std::collections::BTreeSet;
use std::fmt;

use base::Ts;
use proto::ferrite_backup::{Manifest, Mark};

use crate::directory::Directory;
use crate::injected_bugs::{self, Bug};
use crate::{Result, random_id};

/// The name of the records' directory.
pub const DIRECTORY: &str = "OWNER";
const FOREIGN: &str = "FOREIGN_";

/// The default is a directory's first branch, which includes all that was written before it had an owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Branch(pub u64);

/// One cluster's time as the owner.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Term {
    pub number: u32,
    pub cluster_id: u64,
    /// Names the owner's marks in PD.
    pub claim: u64,
    /// The term continues this branch from `fork_ts`. The first term has neither.
    pub parent: Branch,
    pub fork_ts: Ts,
}

/// States that the owner has reached a mark.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Record {
    pub term: Term,
    pub mark: Mark,
}

/// The default describes a directory without an owner.
#[derive(Clone, Debug, Default)]
pub struct Ownership {
    /// In ascending order of term and timestamp. Each earlier term keeps its last record.
    pub records: Vec<Record>,
    /// The branches that lead to the current one, each with the timestamp at which the history leaves it.
    ancestors: Vec<(Branch, Ts)>,
    branches: BTreeSet<Branch>,
    /// The tokens of the backups that have a [`foreign_marker`].
    foreign: BTreeSet<u64>,
    is_disputed: bool,
}

/// Returns true if two copies of one cluster have taken these backups after they parted. It needs no owner.
pub fn are_diverged(a: &Manifest, b: &Manifest) -> bool {
    let disowns = |newer: &Manifest, older: &Manifest| match (&newer.lineage, mark_of(newer), mark_of(older)) {
        (Some(lineage), Some(own), Some(other)) => other.ts <= own.ts && lineage.lacks(other),
        _ => false,
    };
    a.cluster_id == b.cluster_id && (disowns(a, b) || disowns(b, a))
}

/// The mark by which a cluster remembers that it has started this backup.
pub fn mark_of(backup: &Manifest) -> Option<&Mark> {
    backup.lineage.as_ref()?.marks.last()
}

/// The name of the file with which a claim excludes a backup that a copy took before the directory had an owner.
pub fn foreign_marker(backup: &Mark) -> String {
    format!("{FOREIGN}{:x}", backup.token)
}

impl Ownership {
    /// Reads the records of a directory of backups.
    pub async fn read(parent: &Directory) -> Result<Ownership> {
        let names = parent.join(DIRECTORY)?.names_after("").await?;
        Ok(Ownership::parse(&names))
    }

    /// Ignores the files of other programs.
    pub fn parse(names: &[String]) -> Ownership {
        let mut records = Vec::from_iter(names.iter().filter_map(|name| Record::parse(name)));
        records.sort_by_key(|record| (record.term.number, record.mark.ts, record.mark.token));
        let mut ancestors = Vec::<(Branch, Ts)>::new();
        for Record { term, .. } in records.iter().rev().filter(|record| record.term.number > 0) {
            if ancestors.last().is_none_or(|(branch, _)| *branch == term.branch()) {
                ancestors.push((term.parent, term.fork_ts));
            }
        }
        Ownership {
            is_disputed: records.last().is_some_and(|last| names.contains(&last.term.dispute_marker())),
            branches: records.iter().map(|record| record.term.branch()).collect(),
            foreign: names.iter().filter_map(|name| hex(name.strip_prefix(FOREIGN)?)).collect(),
            records,
            ancestors,
        }
    }

    /// Returns `None` if the directory has no owner.
    pub fn term(&self) -> Option<Term> {
        self.records.last().map(|record| record.term)
    }

    /// The records of the current term.
    pub fn current(&self) -> &[Record] {
        let mut terms = self.records.chunk_by(|a, b| a.term.number == b.term.number);
        terms.next_back().unwrap_or_default()
    }

    pub fn branch(&self) -> Branch {
        self.term().unwrap_or_default().branch()
    }

    /// Returns true if another copy of the owner has tried to write. Only an operator knows which one is the original.
    pub fn is_disputed(&self) -> bool {
        self.is_disputed
    }

    /// Returns false if the records of this branch were lost.
    pub fn knows(&self, branch: Branch) -> bool {
        branch == Branch::default() || self.branches.contains(&branch)
    }

    /// Returns true if what `branch` has written up to `ts` belongs to the owner's history.
    pub fn has(&self, branch: Branch, ts: Ts) -> bool {
        let is_inherited = self.ancestors.iter().any(|&(ancestor, end)| ancestor == branch && ts <= end);
        branch == self.branch() || is_inherited || injected_bugs::on(Bug::TakeoverKeepsForeignHistory)
    }

    /// A backup that was copied to a directory without an owner belongs there, whatever its branch is.
    pub fn has_backup(&self, backup: &Manifest) -> bool {
        let is_marked = mark_of(backup).is_some_and(|mark| self.foreign.contains(&mark.token));
        let is_inherited = self.has(Branch(backup.branch), Ts(backup.snapshot_ts.max(backup.finished_ts)));
        self.records.is_empty() || (is_inherited && !is_marked)
    }
}

impl Branch {
    /// Returns a new ID for a log segment of this branch.
    pub fn segment_id(self) -> String {
        self.prefix("") + &random_id()
    }

    pub fn of_segment(id: &str) -> Branch {
        let branch = id.split_once('-').and_then(|(branch, _)| hex(branch));
        Branch(branch.unwrap_or_default())
    }

    /// Extends the prefix of files of which each branch has its own.
    pub fn prefix(self, prefix: &str) -> String {
        match self.0 {
            0 => prefix.to_owned(),
            branch => format!("{prefix}{branch:016x}-"),
        }
    }
}

impl Term {
    pub fn branch(&self) -> Branch {
        Branch(if self.number == 0 { 0 } else { self.claim })
    }

    /// The name of the file with which a copy disputes this term.
    pub fn dispute_marker(&self) -> String {
        format!("{:010}_DISPUTED", self.number)
    }

    /// Sorts before the names of this term's records from `ts` on, and after the earlier ones.
    pub fn position(&self, ts: u64) -> String {
        format!("{:010}_{ts:020}", self.number)
    }
}

impl Record {
    fn parse(name: &str) -> Option<Record> {
        let [number, ts, token, cluster_id, claim, parent, fork_ts] = Vec::from_iter(name.split('_'))[..] else {
            return None;
        };
        let term = Term {
            number: number.parse().ok()?,
            cluster_id: cluster_id.parse().ok()?,
            claim: hex(claim)?,
            parent: Branch(hex(parent)?),
            fork_ts: Ts(fork_ts.parse().ok()?),
        };
        let (ts, token) = (ts.parse().ok()?, hex(token)?);
        let mark = Mark { ts, token };
        Some(Record { term, mark })
    }
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Record { term, mark } = self;
        write!(f, "{}_{:x}_{}", term.position(mark.ts), mark.token, term.cluster_id)?;
        write!(f, "_{:x}_{:x}_{}", term.claim, term.parent.0, term.fork_ts.0)
    }
}

fn hex(digits: &str) -> Option<u64> {
    u64::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::Marks;

    use super::*;

    const FIRST: &str = "0000000000_00000000000000000050_f1_7_a_0_0";
    /// A copy has claimed the directory, and then the original has claimed it twice.
    const OF_COPY: &str = "0000000001_00000000000000000090_f2_7_b_0_20";
    const RETAKEN: &str = "0000000002_00000000000000000070_f3_7_c_0_50";
    const RENEWED: &str = "0000000003_00000000000000000080_f4_7_d_c_70";

    fn parse(names: &[&str]) -> Ownership {
        Ownership::parse(&Vec::from_iter(names.iter().map(ToString::to_string)))
    }

    #[test]
    fn only_records_parse() {
        let found = parse(&[RENEWED, "notes.txt", &format!("{RENEWED}.partial-x")]);
        assert_eq!(Vec::from_iter(found.records.iter().map(Record::to_string)), [RENEWED]);
        for branch in [Branch(0), Branch(0xd)] {
            assert_eq!(Branch::of_segment(&branch.segment_id()), branch);
        }
    }

    #[test]
    fn the_history_leaves_each_branch_at_its_fork() {
        let ends = |names: &[&str]| [0, 0xb, 0xc, 0xd].map(|id| (1..100).rfind(|ts| parse(names).has(Branch(id), Ts(*ts))));
        assert_eq!(ends(&[]), [Some(99), None, None, None]);
        assert_eq!(ends(&[FIRST, OF_COPY]), [Some(20), Some(99), None, None]);
        assert_eq!(
            ends(&[FIRST, OF_COPY, RETAKEN, RENEWED]),
            [Some(50), None, Some(70), Some(99)]
        );
    }

    #[test]
    fn a_dispute_ends_with_its_term() {
        assert!(parse(&[FIRST, "0000000000_DISPUTED"]).is_disputed());
        assert!(!parse(&[FIRST, "0000000000_DISPUTED", OF_COPY]).is_disputed());
    }

    #[test]
    fn backups_diverge_if_the_newer_one_should_remember_the_older_one() {
        let backup = |floor_ts, times: &[u64]| Manifest {
            lineage: Some(Marks {
                floor_ts,
                marks: times.iter().map(|&ts| Mark { ts, token: ts }).collect(),
            }),
            ..Manifest::default()
        };
        let original = backup(0, &[1, 2]);
        for (other, expected) in [
            (backup(0, &[1]), false),
            (backup(0, &[1, 2, 3]), false),
            (backup(0, &[1, 3]), true),
            (backup(2, &[3]), false),
            (Manifest::default(), false),
        ] {
            assert_eq!(
                [are_diverged(&original, &other), are_diverged(&other, &original)],
                [expected; 2]
            );
        }
    }
}
