//! Access control: users with hashed passwords, allowed commands and allowed key prefixes.

use std::sync::{Arc, LazyLock, OnceLock};

use rand::rngs::SysRng;
use rand::{RngExt as _, TryRng as _};
use redis_model::script::Permissions;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::command::{Command, Table};
use crate::config::UserConfig;

/// The hash iterations for a password. They cost an attacker some milliseconds for each guess, and a real client at most once per
/// connection.
const ROUNDS: u32 = 4096;

/// The longest password in bytes. It is limited because every iteration hashes the whole password.
pub const PASSWORD_MAX: usize = 512;

/// Allows one password check at a time, so that guessing on many connections uses at most one core.
static PASSWORD_CHECKS: Semaphore = Semaphore::const_new(1);

/// The random key of [`fast_digest`], which makes its digests useless outside this process.
static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| rand::rand_core::UnwrapErr(SysRng).random());

/// A salted password hash, as stored in the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Secret {
    salt: String,
    digest: [u8; 32],
}

impl Secret {
    /// Hashes `password` with a random salt.
    pub fn generate(password: &str) -> Result<Secret, String> {
        if password.is_empty() || password.len() > PASSWORD_MAX {
            return Err(format!("expected a password of 1 to {PASSWORD_MAX} bytes"));
        }
        let mut salt = [0u8; 16];
        SysRng
            .try_fill_bytes(&mut salt)
            .map_err(|error| format!("cannot generate a salt: {error}"))?;
        Ok(Secret::new(password.as_bytes(), &hex::encode(salt)))
    }

    /// Hashes `password` with `salt`, which consists of hexadecimal digits.
    pub fn new(password: &[u8], salt: &str) -> Secret {
        Secret {
            salt: salt.into(),
            digest: digest(password, salt),
        }
    }

    /// Parses `sha256:SALT:DIGEST`.
    pub fn parse(text: &str) -> Option<Secret> {
        let (salt, digest) = text.strip_prefix("sha256:")?.split_once(':')?;
        if salt.is_empty() || !salt.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let mut bytes = [0u8; 32];
        hex::decode_to_slice(digest, &mut bytes).ok()?;
        Some(Secret {
            salt: salt.into(),
            digest: bytes,
        })
    }

    /// Returns true if `password` is correct. The comparison takes constant time.
    pub fn verify(&self, password: &[u8]) -> bool {
        constant_time_eq(&digest(password, &self.salt), &self.digest)
    }
}

impl std::fmt::Display for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "sha256:{}:{}", self.salt, hex::encode(self.digest))
    }
}

fn digest(password: &[u8], salt: &str) -> [u8; 32] {
    let mut digest: [u8; 32] = Sha256::new().chain_update(salt).chain_update(password).finalize().into();
    for _ in 1..ROUNDS {
        digest = Sha256::new().chain_update(digest).chain_update(password).finalize().into();
    }
    digest
}

/// Returns a keyed single-round hash, which caches a verified password.
fn fast_digest(password: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(*KEY).chain_update(password).finalize().into()
}

fn constant_time_eq(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.iter().zip(b).fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

/// Returns true if `word` names a command, or a group with `@`.
pub fn is_known(table: &Table, word: &str) -> bool {
    match word.strip_prefix('@') {
        Some("read" | "write") => true,
        Some(group) => table.commands().iter().any(|command| command.is_in_group(group)),
        None => table.named(word).is_some(),
    }
}

/// What the scripts of a user with a list of commands may do.
#[derive(Clone, Debug)]
pub struct ScriptLimits {
    /// A Ferrite pool checks each call against these.
    pub permissions: Arc<Permissions>,
    /// A command that the user lacks, and with which a read-only script could reach data.
    pub missing_read: Option<String>,
    /// The same for the further commands of a script that can write.
    pub missing_write: Option<String>,
    /// True if the user has any write command.
    pub may_write: bool,
}

impl ScriptLimits {
    fn new(user: &str, table: &Table, is_allowed: impl Fn(&Command) -> bool) -> ScriptLimits {
        let callable = || table.commands().iter().filter(|command| !command.is_in_group("scripting"));
        let missing = |is_needed: fn(&Command) -> bool| {
            let missing = callable().find(|command| is_needed(command) && !is_allowed(command));
            missing.map(|command| command.name.clone())
        };
        let allowed = callable().filter(|command| is_allowed(command) || command.name == "ping");
        ScriptLimits {
            permissions: Arc::new(Permissions {
                user: user.into(),
                commands: allowed.map(|command| command.name.clone()).collect(),
            }),
            missing_read: missing(|command| command.is_readonly() || command.name == "select"),
            missing_write: missing(|command| command.is_write || matches!(command.name.as_str(), "publish" | "spublish")),
            may_write: callable().any(|command| command.is_write && is_allowed(command)),
        }
    }
}

/// A user's credentials and permissions.
#[derive(Clone, Debug)]
pub struct User {
    pub name: String,
    secret: Option<Secret>,
    /// The [`fast_digest`] of the password after its first successful check, so that real clients do not queue behind guesses.
    known: OnceLock<[u8; 32]>,
    /// Whether each command is allowed, by index. `None` allows all.
    commands: Option<Vec<bool>>,
    /// The allowed commands as configured.
    named: Vec<String>,
    prefixes: Vec<Vec<u8>>,
    /// `None` if all commands are allowed.
    pub scripts: Option<ScriptLimits>,
    /// Requests per second. 0 means no limit.
    pub rate: u32,
}

impl User {
    /// Builds a user from a validated configuration.
    pub fn new(config: &UserConfig, table: &Table) -> User {
        let is_named = |command: &Command| {
            config.commands.iter().any(|word| match word.strip_prefix('@') {
                Some("read") => command.is_readonly(),
                Some("write") => command.is_write,
                Some(group) => command.is_in_group(group),
                None => {
                    let parent = command.name.split('|').next();
                    command.name.eq_ignore_ascii_case(word) || parent.is_some_and(|parent| parent.eq_ignore_ascii_case(word))
                }
            })
        };
        User {
            name: config.name.clone(),
            secret: Secret::parse(&config.password),
            known: OnceLock::new(),
            commands: (!config.commands.is_empty()).then(|| table.commands().iter().map(is_named).collect()),
            named: config.commands.clone(),
            prefixes: config.keys.iter().map(|prefix| prefix.clone().into_bytes()).collect(),
            scripts: (!config.commands.is_empty()).then(|| ScriptLimits::new(&config.name, table, is_named)),
            rate: config.rate,
        }
    }

    /// Returns true if `password` is correct, or if the user has none. The hash runs on a blocking thread, so that it does not
    /// stall other clients.
    pub async fn accepts(self: Arc<User>, password: Vec<u8>) -> bool {
        if self.secret.is_none() || password.len() > PASSWORD_MAX {
            return self.secret.is_none();
        }
        if self.matches_cached(&password) {
            return true;
        }
        let permit = PASSWORD_CHECKS.acquire().await;
        let checked = tokio::task::spawn_blocking(move || {
            // The closure holds the permit, because the caller may be cancelled before the hash is done.
            let _permit = permit;
            if self.matches_cached(&password) {
                return true;
            }
            let is_valid = self.secret.as_ref().is_some_and(|secret| secret.verify(&password));
            if is_valid {
                self.known.get_or_init(|| fast_digest(&password));
            }
            is_valid
        });
        checked.await.unwrap_or(false)
    }

    fn matches_cached(&self, password: &[u8]) -> bool {
        self.known
            .get()
            .is_some_and(|known| constant_time_eq(known, &fast_digest(password)))
    }

    /// Returns true if the user has a password.
    pub fn has_secret(&self) -> bool {
        self.secret.is_some()
    }

    /// Returns true if the command with this index is allowed.
    pub fn may_run(&self, command: u16) -> bool {
        match &self.commands {
            Some(allowed) => allowed.get(usize::from(command)).copied().unwrap_or(false),
            None => true,
        }
    }

    /// Returns true if `key` has an allowed prefix.
    pub fn may_touch(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns true if both users are allowed the same commands and keys.
    pub fn has_same_permissions(&self, other: &User) -> bool {
        (&self.named, &self.prefixes) == (&other.named, &other.prefixes)
    }

    /// Returns true if the user has no command, key or rate limits.
    pub fn is_unlimited(&self) -> bool {
        self.commands.is_none() && self.prefixes.is_empty() && self.rate == 0
    }

    /// Returns true if the user is limited to key prefixes.
    pub fn has_prefixes(&self) -> bool {
        !self.prefixes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn passwords_are_known_by_their_hash() {
        let secret = Secret::new(b"open sesame", "00ff");
        let read = Secret::parse(&secret.to_string()).expect("reads what it prints");
        assert!(read.verify(b"open sesame"));
        assert!(!read.verify(b"open"));
        for bad in ["", "secret", "sha256:00", "sha256::00", "sha256:00:zz"] {
            assert_eq!(Secret::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn permissions_follow_the_configuration() {
        let table = Table::redis();
        let config = UserConfig {
            name: "reader".into(),
            commands: vec!["@read".into(), "set".into(), "client".into()],
            keys: vec!["app:".into()],
            ..Default::default()
        };
        let user = User::new(&config, &table);
        let may = |name| user.may_run(table.named(name).expect("is known").0);
        assert!(may("get") && may("mget") && may("set") && may("client|list"));
        assert!(!may("del") && !may("hset"));
        assert!(user.may_touch(b"app:1") && !user.may_touch(b"other"));
    }
}
