//! The model of a disk with a volatile cache, and the directory trees that a power cut can make of it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hasher};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use tempfile::TempDir;

pub const BLOCK_BYTES: usize = 4096;
pub static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
const SECTOR_BYTES: usize = 512;

/// Identifies a file or a directory across renames. The root is 0.
pub type Node = usize;

/// The state of a file or a directory at one time.
#[derive(Default, PartialEq, Eq)]
pub struct Version {
    /// `None` for a file.
    pub names: Option<BTreeMap<OsString, Node>>,
    pub len: u64,
    /// By offset. Missing blocks are zeros.
    pub blocks: BTreeMap<u64, Arc<[u8; BLOCK_BYTES]>>,
}

/// For each node, its durable version and all later ones.
#[derive(Clone, Default)]
pub struct Disk(Vec<Vec<Arc<Version>>>);

/// Which unsynced changes a cut loses.
#[derive(Clone, Copy, Debug)]
pub enum Loss {
    Nothing,
    Everything,
    /// Those of directories.
    Names,
    /// Those of files.
    Contents,
    /// Random parts of files, which keep their length.
    Sectors,
    /// A random choice for each node.
    Mixed,
}

/// A directory tree, with parents before their children.
#[derive(PartialEq)]
pub struct Image(pub Vec<(PathBuf, Node, Arc<Version>)>);

struct Random(DefaultHasher);

impl Loss {
    pub const ALL: [Loss; 6] = [
        Loss::Nothing,
        Loss::Everything,
        Loss::Names,
        Loss::Contents,
        Loss::Sectors,
        Loss::Mixed,
    ];
}

impl Disk {
    /// Adds a node whose durable version is empty.
    pub fn create(&mut self, is_dir: bool) -> Node {
        let names = is_dir.then(BTreeMap::new);
        self.0.push(vec![Arc::new(Version {
            names,
            ..Version::default()
        })]);
        self.0.len() - 1
    }

    pub fn latest(&self, node: Node) -> &Version {
        self.0[node].last().expect("a node has a durable version")
    }

    pub fn write(&mut self, node: Node, version: Version) {
        if *self.latest(node) != version {
            self.0[node].push(Arc::new(version));
        }
    }

    pub fn sync(&mut self, node: Node) {
        let versions = &mut self.0[node];
        versions.drain(..versions.len() - 1);
    }

    /// Returns what a power cut leaves.
    pub fn after(&self, loss: Loss, seed: u64) -> Image {
        let mut random = Random(DefaultHasher::new());
        random.0.write_u64(seed);
        let (mut image, mut pending) = (Vec::new(), vec![(PathBuf::new(), 0)]);
        while let Some((path, node)) = pending.pop() {
            let version = survivor(&self.0[node], loss, &mut random);
            pending.extend(version.names.iter().flatten().map(|(name, node)| (path.join(name), *node)));
            image.push((path, node, version));
        }
        Image(image)
    }
}

impl Image {
    pub fn write(&self) -> TempDir {
        let written = TempDir::with_prefix("ferrite-power").and_then(|dir| self.write_to(dir.path()).map(|()| dir));
        written.expect("the temporary directory is writable")
    }

    fn write_to(&self, root: &Path) -> io::Result<()> {
        let mut files = BTreeMap::new();
        for (path, node, version) in &self.0[1..] {
            let path = root.join(path);
            if version.names.is_some() {
                fs::create_dir(path)?;
            } else if let Some(original) = files.insert(node, path.clone()) {
                fs::hard_link(original, path)?;
            } else {
                let file = File::create(path)?;
                version
                    .blocks
                    .iter()
                    .try_for_each(|(at, block)| file.write_all_at(&block[..], *at))?;
                file.set_len(version.len)?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut files = self.0.iter().rev().filter(|(.., version)| version.names.is_none());
        files.try_for_each(|(path, _, version)| writeln!(f, "{:>12} {}", version.len, path.display()))
    }
}

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0.write_u8(0);
        self.0.finish() as usize % end
    }

    fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }
}

fn survivor(versions: &[Arc<Version>], loss: Loss, random: &mut Random) -> Arc<Version> {
    let [durable, .., latest] = versions else {
        return versions[0].clone();
    };
    match (loss, durable.names.is_some()) {
        (Loss::Everything, _) | (Loss::Names, true) | (Loss::Contents, false) => durable.clone(),
        (Loss::Nothing, _) | (Loss::Names, false) | (Loss::Contents | Loss::Sectors, true) => latest.clone(),
        (Loss::Sectors, false) => tear(versions, latest.len, random),
        (Loss::Mixed, true) => random.pick(versions).clone(),
        (Loss::Mixed, false) => match random.below(4) {
            0 => random.pick(versions).clone(),
            // A file that grows can end anywhere in its new part.
            1 if latest.len > durable.len => {
                let growth = random.below((latest.len - durable.len) as usize);
                tear(versions, durable.len + growth as u64, random)
            }
            _ => tear(versions, latest.len, random),
        },
    }
}

/// Returns the latest version with some sectors or blocks of earlier ones.
fn tear(versions: &[Arc<Version>], len: u64, random: &mut Random) -> Arc<Version> {
    let (latest, earlier) = versions.split_last().expect("a node has a durable version");
    let (unit, lost_one_in) = (*random.pick(&[SECTOR_BYTES, BLOCK_BYTES]), *random.pick(&[2, 6, 20]));
    let mut blocks = BTreeMap::new();
    for at in BTreeSet::from_iter(versions.iter().flat_map(|version| version.blocks.keys())) {
        let mut block = ZEROS;
        for part in (0..BLOCK_BYTES).step_by(unit).map(|start| start..start + unit) {
            let source = if random.below(lost_one_in) == 0 {
                random.pick(earlier)
            } else {
                latest
            };
            if let Some(source) = source.blocks.get(at) {
                block[part.clone()].copy_from_slice(&source[part]);
            }
        }
        if block != ZEROS {
            blocks.insert(*at, Arc::new(block));
        }
    }
    Arc::new(Version {
        names: None,
        len,
        blocks,
    })
}
