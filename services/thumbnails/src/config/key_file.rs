//! The file of signing keys, which a server creates at its first start. A package can therefore require signatures without
//! shipping a key, and its configuration file holds no secret.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use base::durable;
use blob_store::private;
use serde::Deserialize;

use super::UrlConfig;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFile {
    keys: Vec<String>,
    salts: Vec<String>,
}

impl UrlConfig {
    /// Returns true if the keys are still to be read from `key_file`.
    pub(super) fn uses_key_file(&self) -> bool {
        self.keys.is_empty() && !self.key_file.as_os_str().is_empty()
    }

    /// Creates `key_file` with a random key, if it is used and missing.
    pub fn create_key_file(&self) -> anyhow::Result<()> {
        let context = || format!("create url.key-file {}", self.key_file.display());
        if self.uses_key_file() && !self.key_file.try_exists().with_context(context)? {
            create(&self.key_file).with_context(context)?;
            tracing::info!(path = %self.key_file.display(), "created a signing key");
        }
        Ok(())
    }

    /// Returns this section with the keys of `key_file`, if that is used.
    pub fn with_key_file(&self) -> anyhow::Result<UrlConfig> {
        if !self.uses_key_file() {
            return Ok(self.clone());
        }
        let path = self.key_file.display();
        let text = fs::read_to_string(&self.key_file)
            .with_context(|| format!("read url.key-file {path}, which the server creates for its own user when it starts"))?;
        // The parser's error would quote the key. A file without a key must not turn signatures off.
        let file = toml::from_str::<KeyFile>(&text).ok().filter(|file| !file.keys.is_empty());
        let KeyFile { keys, salts } = file.with_context(|| {
            format!("url.key-file {path}: expected `keys = [\"HEX\"]` and `salts = [\"HEX\"]`; delete it to get a new key")
        })?;
        Ok(UrlConfig {
            keys,
            salts,
            ..self.clone()
        })
    }
}

fn create(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let folder = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    private::create_dir(folder)?;
    let mut random = [0; 72];
    File::open("/dev/urandom")?.read_exact(&mut random)?;
    let [key, salt, name] = [&random[..32], &random[32..64], &random[64..]].map(hex::encode);
    let temporary = path.with_added_extension(name);
    let text = format!("keys = [\"{key}\"]\nsalts = [\"{salt}\"]\n");
    let write = |file: &mut File| file.write_all(text.as_bytes());
    let staged = durable::stage(&temporary, durable::overwriting().mode(private::FILE_MODE), write);
    // Unlike a rename, a link keeps the key of a server that has started at the same time.
    let linked = staged
        .map_err(|error| error.source)
        .and_then(|()| fs::hard_link(&temporary, &path));
    let _best_effort = fs::remove_file(&temporary);
    match linked {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => durable::sync_dir(folder),
    }
}
