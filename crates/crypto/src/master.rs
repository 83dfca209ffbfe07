//! Master keys: loading them once, and sealing whole files with them.

use std::fmt;
use std::sync::{Once, OnceLock};

use ring::hkdf::{HKDF_SHA256, Salt};
use rustix::process::{Resource, Rlimit, setrlimit};

use crate::cipher::{SECRET_BYTES, Secret};
use crate::{Cipher, EncryptionConfig, Error, Header, KeyId, KeySource, Purpose, Result, TAG_BYTES};

/// A key that the operator provides, for a node or for a backup. Creating one [forbids core dumps](forbid_core_dumps).
#[derive(Clone, PartialEq, Eq)]
pub struct MasterKey {
    id: KeyId,
    secret: Secret,
}

impl MasterKey {
    /// What [`MasterKey::seal`] adds to the plain text.
    pub const OVERHEAD_BYTES: usize = Header::BYTES + TAG_BYTES;

    /// Reads the file or runs the command. Blocks.
    pub fn load(source: &KeySource) -> Result<MasterKey> {
        Ok(MasterKey::from_bytes(&source.read(&[SECRET_BYTES])?).expect("it has the requested size"))
    }

    /// As [`MasterKey::load`], for a key that is about to encrypt data. A command that generates a key instead of fetching one
    /// would make that data unreadable, so it is run a second time and must print the same key.
    pub fn load_repeatable(source: &KeySource) -> Result<MasterKey> {
        let key = MasterKey::load(source)?;
        key.check_repeatable(source).map(|()| key)
    }

    /// Returns `None` unless there are 32 bytes.
    pub fn from_bytes(bytes: &[u8]) -> Option<MasterKey> {
        forbid_core_dumps();
        let secret = Secret::new(bytes.try_into().ok()?);
        let mut fingerprint = [0; SECRET_BYTES];
        let extracted = Salt::new(HKDF_SHA256, &[]).extract(&*secret);
        let expanded = extracted.expand(&[b"ferrite fingerprint 1"], HKDF_SHA256);
        (expanded.and_then(|expanded| expanded.fill(&mut fingerprint))).expect("HKDF yields 32 bytes");
        let id = KeyId(u32::from_le_bytes(*fingerprint.first_chunk()?).max(1));
        Some(MasterKey { id, secret })
    }

    /// The key itself, to send to the stores that write a backup.
    pub fn expose(&self) -> &[u8] {
        &*self.secret
    }

    /// The key's fingerprint.
    pub fn id(&self) -> KeyId {
        self.id
    }

    /// Appends a header and the sealed form of `plain` to `out`.
    pub fn seal(&self, purpose: Purpose, context: &[u8], plain: &[u8], out: &mut Vec<u8>) {
        let header = Header::with_new_salt(self.id);
        out.reserve(plain.len() + MasterKey::OVERHEAD_BYTES);
        out.extend(header.to_bytes());
        let start = out.len();
        out.extend_from_slice(plain);
        Cipher::derive(&self.secret, header, purpose).seal(0, context, out, start);
    }

    /// Fails with [`Error::UnknownKey`] if another master key sealed the data.
    pub fn open(&self, purpose: Purpose, context: &[u8], sealed: &[u8]) -> Result<Vec<u8>> {
        let (header, body) = Header::split(sealed)?;
        if header.key != self.id {
            return Err(Error::UnknownKey(header.key));
        }
        Cipher::derive(&self.secret, header, purpose).open(0, context, body)
    }

    fn check_repeatable(&self, source: &KeySource) -> Result<()> {
        if matches!(source, KeySource::File { path } if path.metadata().is_ok_and(|found| !found.is_file())) {
            return Err(source.failed("it is not a regular file, so the key could not be read again; use a command instead"));
        }
        if MasterKey::load(source)? != *self {
            return Err(source.failed("it yields a different key each time, so the data could not be read again"));
        }
        Ok(())
    }
}

impl fmt::Debug for MasterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MasterKey({})", self.id)
    }
}

/// The master keys of a configuration. Each is loaded at its first use and only once, because that may call a remote service.
pub struct MasterKeys {
    config: EncryptionConfig,
    current: OnceLock<MasterKey>,
    previous: OnceLock<MasterKey>,
    is_repeatable: OnceLock<()>,
}

impl MasterKeys {
    pub fn new(config: &EncryptionConfig) -> MasterKeys {
        MasterKeys {
            config: config.clone(),
            current: OnceLock::new(),
            previous: OnceLock::new(),
            is_repeatable: OnceLock::new(),
        }
    }

    /// Uses a key that is already loaded.
    pub fn of(key: MasterKey) -> MasterKeys {
        MasterKeys {
            current: key.into(),
            is_repeatable: ().into(),
            ..MasterKeys::new(&EncryptionConfig::default())
        }
        .encrypting(true)
    }

    /// Overrides whether new data is encrypted.
    pub fn encrypting(mut self, is_on: bool) -> MasterKeys {
        self.config.data_encryption_method = if is_on {
            crate::Method::Aes256Gcm
        } else {
            crate::Method::Plaintext
        };
        self
    }

    pub fn config(&self) -> &EncryptionConfig {
        &self.config
    }

    /// The master key for new data. See [`MasterKey::load_repeatable`].
    pub(crate) fn for_writing(&self) -> Result<&MasterKey> {
        let key = load_once(&self.current, &self.config.master_key)?;
        if self.is_repeatable.get().is_none() {
            key.check_repeatable(&self.config.master_key)?;
            self.is_repeatable.get_or_init(|| ());
        }
        Ok(key)
    }

    pub(crate) fn current(&self) -> Result<Option<&MasterKey>> {
        let is_set = self.config.master_key.is_set() || self.current.get().is_some();
        is_set.then(|| load_once(&self.current, &self.config.master_key)).transpose()
    }

    pub(crate) fn previous(&self) -> Result<Option<&MasterKey>> {
        let source = &self.config.previous_master_key;
        source.is_set().then(|| load_once(&self.previous, source)).transpose()
    }
}

/// Keeps the memory of this process, which holds keys, out of core dumps. On Linux it also stops unprivileged debuggers.
pub fn forbid_core_dumps() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let (current, maximum) = (Some(0), Some(0));
        let limited = setrlimit(Resource::Core, Rlimit { current, maximum }).map_err(std::io::Error::from);
        let outcome = limited.and(platform::process::forbid_inspection());
        if let Err(error) = outcome {
            tracing::warn!(%error, "cannot disable core dumps, which would contain keys");
        }
    });
}

fn load_once<'a>(cell: &'a OnceLock<MasterKey>, source: &KeySource) -> Result<&'a MasterKey> {
    match cell.get() {
        Some(key) => Ok(key),
        None => MasterKey::load(source).map(|key| cell.get_or_init(|| key)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEX: &str = "000102030405060708090a0b0c0d0e0f101112131415161718191a1b1c1d1e1f";

    fn shell(script: &str) -> KeySource {
        let command = ["sh", "-c", script].map(String::from).into();
        KeySource::Command { command }
    }

    #[test]
    fn a_file_and_a_command_yield_the_same_key() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, format!("{HEX}\n")).unwrap();
        let key = MasterKey::load(&KeySource::File {
            path: file.path().into(),
        })
        .unwrap();
        assert_eq!(key, MasterKey::load_repeatable(&shell(&format!("echo {HEX}"))).unwrap());
        assert_eq!(format!("{key:?}"), "MasterKey(f79c727a)");
        assert_eq!(rustix::process::getrlimit(Resource::Core).maximum, Some(0));
    }

    #[test]
    fn errors_name_the_cause_but_not_the_key() {
        for (script, cause) in [
            (format!("echo {HEX}0"), "64 hexadecimal digits"),
            (format!("echo {HEX}; echo {HEX} >&2; exit 3"), "exit status: 3"),
            (format!("yes {HEX}"), "it failed"),
            (
                "od -An -N32 -tx1 /dev/urandom | tr -d ' \n'".into(),
                "a different key each time",
            ),
        ] {
            let error = MasterKey::load_repeatable(&shell(&script)).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(&HEX[..8]), "{error}");
        }
    }

    #[test]
    fn a_key_file_may_come_from_any_editor() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |content: &[u8]| {
            std::fs::write(&file, content).unwrap();
            let path = file.path().into();
            MasterKey::load(&KeySource::File { path }).map_err(|error| error.to_string())
        };
        for text in [HEX.to_uppercase(), format!("\u{feff}{HEX}\r\n"), format!("\n {HEX}\t\n\n")] {
            assert_eq!(load(text.as_bytes()), load(HEX.as_bytes()), "{text:?}");
        }
        let utf16 = Vec::from_iter(format!("\u{feff}{HEX}").encode_utf16().flat_map(u16::to_le_bytes));
        for (content, found) in [
            (&utf16[..], "UTF-16"),
            (b"", "found 0 digits"),
            (&HEX.as_bytes()[..32], "found 32 digits"),
            (&[200; 32], "found 32 bytes with other characters"),
            (format!("{HEX}{}{HEX}", " ".repeat(2000)).as_bytes(), "more than"),
        ] {
            let outcome = load(content);
            assert!(outcome.as_ref().is_err_and(|error| error.contains(found)), "{outcome:?}");
        }
    }

    #[test]
    fn errors_do_not_quote_a_misplaced_key() {
        let command = vec![format!("echo {HEX}")];
        for (source, cause) in [
            (KeySource::Command { command }, "without a shell"),
            (KeySource::File { path: HEX.into() }, "looks like the key"),
        ] {
            let error = MasterKey::load(&source).unwrap_err().to_string();
            assert!(error.contains(cause) && !error.contains(&HEX[..8]), "{error}");
        }
    }

    #[test]
    fn a_new_key_cannot_come_from_a_pipe() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        std::io::Write::write_all(&mut writer, HEX.as_bytes()).unwrap();
        drop(writer);
        let path = format!("/dev/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader)).into();
        let error = MasterKey::load_repeatable(&KeySource::File { path }).unwrap_err();
        assert!(error.to_string().contains("not a regular file"), "{error}");
    }
}
