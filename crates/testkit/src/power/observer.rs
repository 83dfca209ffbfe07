//! Copies the changes of a real directory tree into the model of its disk.
//!
//! Other threads may write during a scan, but none of their syncs completes. Whatever mixture of their writes the scan sees is
//! therefore one that a power cut could leave.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

use super::disk::{BLOCK_BYTES, Disk, Image, Node, Version, ZEROS};

pub struct Observer {
    pub disk: Disk,
    root: PathBuf,
    /// By device and inode number. The files stay open, so that no number is used twice.
    nodes: BTreeMap<(u64, u64), (Node, File)>,
}

impl Observer {
    /// Starts with the contents of `root` as durable.
    pub fn new(root: &Path) -> Observer {
        let mut observer = Observer::resume(root, Disk::default(), &Image(Vec::new()));
        observer.scan();
        observer.nodes.values().for_each(|(node, _)| observer.disk.sync(*node));
        observer
    }

    /// Continues with `disk`, whose latest state is `image`, which has been written to `root`.
    pub fn resume(root: &Path, disk: Disk, image: &Image) -> Observer {
        let mut nodes = BTreeMap::new();
        for (path, node, _) in &image.0 {
            let file = File::open(root.join(path)).expect("the image was written");
            let meta = file.metadata().expect("the file is open");
            nodes.insert((meta.dev(), meta.ino()), (*node, file));
        }
        let root = root.to_owned();
        Observer { disk, root, nodes }
    }

    /// Returns the node that `link` refers to, unless it is outside the tree or its process is gone.
    pub fn node_at(&self, link: &Path) -> Option<Node> {
        let meta = fs::metadata(link).ok()?;
        self.nodes.get(&(meta.dev(), meta.ino())).map(|(node, _)| *node)
    }

    pub fn scan(&mut self) {
        while let Err(error) = self.visit(&self.root.clone()) {
            let is_race = error.kind() == ErrorKind::NotFound && self.root.exists();
            assert!(is_race, "scan {}: {error}", self.root.display());
        }
    }

    /// Fails with `NotFound` if a name changes during the visit.
    fn visit(&mut self, path: &Path) -> io::Result<Node> {
        let file = File::open(path)?;
        let meta = file.metadata()?;
        let entry = self.nodes.entry((meta.dev(), meta.ino()));
        let (node, file) = entry.or_insert_with(|| (self.disk.create(meta.is_dir()), file));
        let node = *node;
        let version = if meta.is_dir() {
            self.read_dir(path)?
        } else {
            read_file(file, meta.len(), self.disk.latest(node))?
        };
        self.disk.write(node, version);
        Ok(node)
    }

    fn read_dir(&mut self, path: &Path) -> io::Result<Version> {
        let list = || -> io::Result<Vec<OsString>> { fs::read_dir(path)?.map(|entry| Ok(entry?.file_name())).collect() };
        let (listed, mut names) = (list()?, BTreeMap::new());
        for name in &listed {
            names.insert(name.clone(), self.visit(&path.join(name))?);
        }
        if list()? != listed {
            return Err(ErrorKind::NotFound.into());
        }
        Ok(Version {
            names: Some(names),
            ..Version::default()
        })
    }
}

/// Skips holes and preallocated space, and shares unchanged blocks with the `previous` version.
fn read_file(file: &File, len: u64, previous: &Version) -> io::Result<Version> {
    let (mut blocks, mut at, mut buffer) = (BTreeMap::new(), 0, vec![0; 16 * BLOCK_BYTES]);
    while at < len {
        at = match seek(file, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            data => data? / BLOCK_BYTES as u64 * BLOCK_BYTES as u64,
        };
        let read = file.read_at(&mut buffer, at)?;
        for part in buffer[..read].chunks(BLOCK_BYTES) {
            let mut block = ZEROS;
            block[..part.len()].copy_from_slice(part);
            if block != ZEROS {
                let unchanged = previous.blocks.get(&at).filter(|old| ***old == block);
                blocks.insert(at, unchanged.cloned().unwrap_or_else(|| Arc::new(block)));
            }
            at += BLOCK_BYTES as u64;
        }
    }
    Ok(Version {
        names: None,
        len,
        blocks,
    })
}
