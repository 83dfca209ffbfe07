//! Local directories of made-up backups and logs, for tests. All times are in days.

use std::fs;
use std::path::PathBuf;

use base::Ts;
use proto::ferrite_backup::{Base, LogHeader, Manifest, Piece, Span};

use crate::directory::Directory;
use crate::log::changes::{self, Change};
use crate::log::name::{SegmentKind, SegmentName};
use crate::log::{Log, TENANTS, name, stated};
use crate::summary::MANIFEST;
use crate::{Location, envelope};

pub const DAY_MS: u64 = 24 * 3600 * 1000;

/// Names are relative to a directory one level below the temporary one.
pub struct Backups(pub tempfile::TempDir);

pub fn ts(day: u64) -> Ts {
    Ts::compose(day * DAY_MS, 0)
}

/// The empty segment that ends on this day.
pub fn segment(day: u64) -> SegmentName {
    SegmentName {
        from: ts(day - 1),
        to: ts(day),
        confirmed: Ts(ts(day).0 - 1),
        id: "a".to_owned(),
        files: 0,
        kind: SegmentKind::Plain,
    }
}

impl Backups {
    pub fn new() -> Backups {
        let backups = Backups(tempfile::tempdir().unwrap());
        fs::create_dir(backups.path("")).unwrap();
        backups
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join("backups").join(name)
    }

    pub fn write(&self, name: &str, content: &[u8]) {
        let path = self.path(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    pub fn write_message(&self, name: &str, message: &impl prost::Message) {
        let mut content = [envelope::begin(), message.encode_to_vec()].concat();
        envelope::seal(&mut content);
        self.write(name, &content);
    }

    /// Writes a backup whose ID is its day, with the file `DAY_0.data`. `base` is a day and a relative path.
    pub fn add_as(&self, marker: &str, name: &str, day: u64, base: Option<(u64, &str)>) {
        let (file, content) = changes::encode(vec![Change::for_test("key", Some("value"), 1)], format!("{day}_0.data")).unwrap();
        self.write(&format!("{name}/{}", file.name), &content);
        let manifest = Manifest {
            id: day.to_string(),
            snapshot_ts: ts(day).0,
            finished_ts: ts(day).0 + 1,
            base: base.map(|(day, path)| Base {
                id: day.to_string(),
                path: path.to_owned(),
            }),
            spans: vec![Span::default()],
            pieces: vec![Piece {
                span: Some(Span::default()),
                file: Some(file),
                ..Piece::default()
            }],
            ..Manifest::default()
        };
        self.write_message(&format!("{name}/{marker}"), &manifest);
    }

    pub fn add(&self, name: &str, day: u64) {
        self.add_as(MANIFEST, name, day, None);
    }

    /// Damages a file, and keeps its size.
    pub fn flip_bit(&self, name: &str) {
        let mut content = fs::read(self.path(name)).unwrap();
        let middle = content.len() / 2;
        content[middle] ^= 1;
        self.write(name, &content);
    }

    /// Writes one segment for each day up to `end`.
    pub fn add_log(&self, name: &str, end: u64) {
        let header = LogHeader {
            spans: vec![Span::default()],
            ..LogHeader::default()
        };
        self.write_message(&format!("{name}/LOG"), &header);
        for day in 1..=end {
            self.write_message(&format!("{name}/txn/{}", segment(day)), &());
        }
    }

    /// States the segments of these days in each track of `log`.
    pub async fn state(&self, days: std::ops::RangeInclusive<u64>) {
        let directory = Directory::open(self.location("")).unwrap();
        self.write_message(&format!("log/{TENANTS}{}", name::prefix(Ts(1))), &());
        for track in &Log::open(&directory).await.unwrap().unwrap().tracks {
            let mut writer = stated::Writer::new(track).unwrap();
            for day in days.clone() {
                writer.write(&segment(day)).await.unwrap();
            }
        }
    }

    pub fn location(&self, name: &str) -> Location {
        Location::parse(self.path(name).to_str().unwrap()).unwrap()
    }
}
