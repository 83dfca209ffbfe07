//! Reads what only old releases have written into backups and logs.
//!
//! Some old forms need no code, because they only lack a file or a field:
//!
//! - A log of release 0.3.0 has no identity and no clock map, so its ID is empty and its map has no jumps.
//! - A backup or a log from before 0.5.0 has no grants and quotas.
//! - A backup from before 0.6.0 has no sections, no lineage and no placement settings, and its directory has no owner.
//! - Release 0.5.0 could write a backup into the directory of a schedule, so other backups may be below one.

use base::{Ts, WallTime, codec};
use proto::ferrite_backup::{Family, Gap, LogSegment, Manifest, Span};
use proto::keyspacepb::KeyspaceMeta;
use txn::mvcc::Version;

use crate::data_file::Decoder;
use crate::envelope;
use crate::error::Defect;

/// Returns the time of a backup's snapshot. Releases before 0.4.0 record only the timestamp.
pub fn snapshot_time(manifest: &Manifest) -> WallTime {
    match manifest.snapshot_time_ms {
        0 => WallTime(Ts(manifest.snapshot_ts).physical_ms()),
        time_ms => WallTime(time_ms),
    }
}

/// Returns the highest timestamp at which a backup has read. Release 0.5.0 could take a standby's point from after its snapshot.
pub fn newest_ts(manifest: &Manifest) -> Ts {
    let points = manifest.standby_points.iter().map(|point| point.ts);
    Ts(points.fold(manifest.snapshot_ts, u64::max))
}

/// Names what has caused a gap, such as `a restore`. Release 0.3.0 knew one cause for each family, and did not record it.
pub fn gap_cause(gap: &Gap) -> String {
    match gap.span.as_ref().map(Span::family) {
        _ if !gap.cause.is_empty() => gap.cause.clone(),
        Some(Family::Txn) => "a range deletion".to_owned(),
        _ => "an ingestion".to_owned(),
    }
}

/// Finds a keyspace in a log that has no file of tenants. Release 0.4.0 records keyspaces only in the segments.
pub(crate) fn keyspace_in_segments(segments: Vec<LogSegment>, name: &str) -> Option<KeyspaceMeta> {
    let mut keyspaces = segments.into_iter().flat_map(|segment| segment.keyspaces);
    keyspaces.find(|keyspace| keyspace.name == name)
}

/// Visits the versions of a `write` table that has Ferrite's header. On release 0.2.0, TiDB's `BACKUP` wrote data files under
/// the names of TiKV's tables.
pub(crate) fn for_each_version_of_table<E>(
    content: &[u8],
    defective: impl Fn(Defect) -> E,
    mut visit: impl FnMut(Version) -> Result<(), E>,
) -> Result<(), E> {
    let (body, _) = envelope::open(content).map_err(&defective)?;
    let mut decoder = Decoder::new(body, Family::Txn).map_err(&defective)?;
    while let Some(version) = decoder.read().map_err(&defective)? {
        if !codec::is_encoded(version.key) {
            return Err(defective(Defect::Corrupt("invalid key")));
        }
        visit(version)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proto::ferrite_backup::StandbyPoint;

    use super::*;

    #[test]
    fn an_old_manifest_has_its_times_in_its_timestamps() {
        let (snapshot_ts, later) = (Ts::compose(5000, 1), Ts::compose(6000, 0));
        let mut manifest = Manifest {
            snapshot_ts: snapshot_ts.0,
            ..Manifest::default()
        };
        assert_eq!(
            (snapshot_time(&manifest), newest_ts(&manifest)),
            (WallTime(5000), snapshot_ts)
        );
        manifest.snapshot_time_ms = 4000;
        manifest.standby_points.push(StandbyPoint {
            ts: later.0,
            ..StandbyPoint::default()
        });
        assert_eq!((snapshot_time(&manifest), newest_ts(&manifest)), (WallTime(4000), later));
    }

    #[test]
    fn the_family_explains_a_gap_without_a_cause() {
        let cause_of = |family: Family, cause: &str| {
            gap_cause(&Gap {
                span: Some(crate::span::new_span(family, "a".into(), "b".into())),
                cause: cause.to_owned(),
                ..Gap::default()
            })
        };
        assert_eq!(cause_of(Family::Txn, ""), "a range deletion");
        assert_eq!(cause_of(Family::RawDefault, ""), "an ingestion");
        assert_eq!(cause_of(Family::Txn, "a restore"), "a restore");
    }

    #[test]
    fn a_keyspace_is_found_in_any_segment() {
        let segment = |id, name: &str| LogSegment {
            keyspaces: vec![KeyspaceMeta {
                id,
                name: name.to_owned(),
                ..KeyspaceMeta::default()
            }],
            ..LogSegment::default()
        };
        let id_of = |name| keyspace_in_segments(vec![segment(1, "a"), segment(2, "b")], name).map(|found| found.id);
        assert_eq!((id_of("b"), id_of("c")), (Some(2), None));
    }
}
