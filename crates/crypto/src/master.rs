//! Master keys: loading them from a file or a command, and sealing whole files with them.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::sync::{Once, OnceLock, mpsc};
use std::time::Duration;

use base::MonoTime;
use ring::hkdf::{HKDF_SHA256, Salt};
use rustix::process::{Resource, Rlimit, setrlimit};
use zeroize::Zeroizing;

use crate::cipher::{SECRET_BYTES, Secret};
use crate::{Cipher, EncryptionConfig, Error, Header, KeyId, KeySource, Purpose, Result, TAG_BYTES};

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A key has 64 digits. The rest is for white space.
const TEXT_BYTES_MAX: usize = 256;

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
        forbid_core_dumps();
        let key = match source {
            KeySource::Plaintext {} => Err(io::Error::other("no key is set")),
            KeySource::File { path } => File::open(path).and_then(read_text).and_then(|text| parse(&text)),
            KeySource::Command { command } => run(command, COMMAND_TIMEOUT).and_then(|text| parse(&text)),
        };
        key.map_err(|error| Error::KeySource {
            origin: source.to_string(),
            reason: error.to_string(),
        })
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
        if MasterKey::load(source)? == *self {
            return Ok(());
        }
        Err(Error::KeySource {
            origin: source.to_string(),
            reason: "it yields a different key each time, so the data could not be read again".into(),
        })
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
        let outcome = setrlimit(Resource::Core, Rlimit { current, maximum });
        // The limit does not apply to dumps that the kernel pipes to a program.
        #[cfg(target_os = "linux")]
        let outcome = outcome.and(rustix::process::set_dumpable_behavior(
            rustix::process::DumpableBehavior::NotDumpable,
        ));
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

fn read_text(input: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    // The spare capacity prevents a reallocation, which would leave a copy behind.
    let mut text = Zeroizing::new(Vec::with_capacity(2 * TEXT_BYTES_MAX));
    input.take(TEXT_BYTES_MAX as u64).read_to_end(&mut text)?;
    Ok(text)
}

fn parse(text: &[u8]) -> io::Result<MasterKey> {
    let mut secret = Secret::default();
    // The decoder's own error would quote a character of the text.
    let decoded = hex::decode_to_slice(text.trim_ascii(), &mut *secret).ok();
    let key = decoded.and_then(|()| MasterKey::from_bytes(&*secret));
    key.ok_or_else(|| io::Error::other("expected 64 hexadecimal digits, as `openssl rand -hex 32` prints them"))
}

/// Returns what the command prints. Its standard error is discarded, because a script may trace the key there.
#[allow(
    clippy::disallowed_methods,
    reason = "the standard library cannot wait for a child with a timeout"
)]
fn run(command: &[String], timeout: Duration) -> io::Result<Zeroizing<Vec<u8>>> {
    let (program, arguments) = command.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let (deadline, output) = (MonoTime::now() + timeout, child.stdout.take().expect("it is piped"));
    let (sender, receiver) = mpsc::sync_channel(1);
    base::thread::spawn("master-key", move || drop(sender.send(read_text(output))));
    if let Ok(text) = receiver.recv_timeout(timeout) {
        while MonoTime::now() < deadline {
            match child.try_wait()? {
                Some(status) if status.success() => return text,
                Some(status) => return Err(io::Error::other(format!("it failed ({status}); run it to see its error"))),
                None => std::thread::sleep(EXIT_POLL_INTERVAL),
            }
        }
    }
    child.kill().and_then(|()| child.wait())?;
    Err(io::Error::other(format!("it did not finish within {timeout:?}")))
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
    fn a_command_that_hangs_is_ended() {
        for script in ["exec sleep 600", "exec sleep 600 >&-"] {
            let error = run(&["sh", "-c", script].map(String::from), Duration::from_millis(50)).unwrap_err();
            assert!(error.to_string().contains("did not finish"), "{error}");
        }
    }
}
