//! An htpasswd file, which is read again whenever it changes.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::password::PasswordHash;

/// Enough for more than 50,000 users.
const FILE_MAX: u64 = 4 << 20;

/// Inode, size and change time. `None` if the file is missing.
type Version = Option<(u64, u64, i64, i64)>;

/// The users of one file.
pub struct Htpasswd {
    path: PathBuf,
    loaded: Mutex<Loaded>,
}

#[derive(Default)]
struct Loaded {
    version: Version,
    users: BTreeMap<String, Arc<PasswordHash>>,
    /// They never quote a line, which may hold a plain-text password.
    errors: Vec<String>,
}

impl Htpasswd {
    /// Reads the file. The error lists every invalid line.
    pub fn open(path: &Path) -> Result<Htpasswd, String> {
        let loaded = Loaded::read(path);
        if !loaded.errors.is_empty() {
            return Err(loaded.errors.join("\n"));
        }
        Ok(Htpasswd {
            path: path.to_owned(),
            loaded: Mutex::new(loaded),
        })
    }

    /// Returns the current hash of a user. A reload skips invalid lines, so that a typo cannot keep a removed user valid.
    pub fn find(&self, name: &str) -> Option<Arc<PasswordHash>> {
        let version = version(&self.path);
        let mut loaded = self.loaded.lock();
        if loaded.version != version {
            *loaded = Loaded::read(&self.path);
            for error in &loaded.errors {
                tracing::warn!(error, "invalid htpasswd file; the affected users cannot authenticate");
            }
            tracing::info!(users = loaded.users.len(), "reloaded the htpasswd file");
        }
        loaded.users.get(name).cloned()
    }
}

impl Loaded {
    fn read(path: &Path) -> Loaded {
        let mut loaded = Loaded {
            version: version(path),
            ..Loaded::default()
        };
        let text = read_text(path).unwrap_or_else(|error| {
            // The failure may be temporary, so the next request tries again.
            loaded.version = None;
            loaded
                .errors
                .push(format!("cannot read htpasswd file {}: {error}", path.display()));
            String::new()
        });
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            if let Err(error) = loaded.add(line.trim()) {
                loaded.errors.push(format!("{}:{number}: {error}", path.display()));
            }
        }
        loaded
    }

    /// Parses `NAME:HASH[:COMMENT]`. As in Apache, the first line for a name wins.
    fn add(&mut self, line: &str) -> Result<(), &'static str> {
        if line.is_empty() || line.starts_with('#') {
            return Ok(());
        }
        let mut fields = line.split(':').map(str::trim);
        let name = fields.next().filter(|name| !name.is_empty());
        let (name, hash) = name.zip(fields.next()).ok_or("expected NAME:HASH")?;
        self.users.entry(name.to_owned()).or_insert(Arc::new(hash.parse()?));
        Ok(())
    }
}

fn version(path: &Path) -> Version {
    let file = path.metadata().ok()?;
    Some((file.ino(), file.len(), file.ctime(), file.ctime_nsec()))
}

fn read_text(path: &Path) -> io::Result<String> {
    let mut text = String::new();
    match File::open(path)?.take(FILE_MAX + 1).read_to_string(&mut text)? as u64 {
        ..=FILE_MAX => Ok(text),
        _ => Err(io::Error::other("the file is larger than 4 MiB")),
    }
}
