//! Who may what: users with hashed passwords, commands and prefixes of keys.

use std::sync::{Arc, LazyLock, OnceLock};

use rand::rngs::OsRng;
use rand::{Rng as _, TryRngCore as _};
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::command::Table;
use crate::config::UserConfig;

/// Times that a password goes through the hash: some milliseconds of work for who guesses, once per connection for who knows.
const ROUNDS: u32 = 4096;

/// Bytes of a password: each goes through the hash as often.
pub const PASSWORD_MAX: usize = 512;

/// One password is looked at at a time: who guesses on many connections takes no more than one processor.
static LOOK: Semaphore = Semaphore::const_new(1);

/// What [`brief`] mixes in, so that what it makes is of no use elsewhere.
static KEY: LazyLock<[u8; 32]> = LazyLock::new(|| OsRng.unwrap_err().random());

/// A password as the configuration holds it: salted and hashed.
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
        OsRng
            .try_fill_bytes(&mut salt)
            .map_err(|error| format!("cannot generate a salt: {error}"))?;
        let salt: String = salt.iter().map(|byte| format!("{byte:02x}")).collect();
        Ok(Secret::new(password.as_bytes(), &salt))
    }

    /// Of `password` with `salt`, hexadecimal digits.
    pub fn new(password: &[u8], salt: &str) -> Secret {
        Secret {
            salt: salt.into(),
            digest: digest(password, salt),
        }
    }

    /// Reads `sha256:SALT:DIGEST`.
    pub fn parse(text: &str) -> Option<Secret> {
        let (salt, digest) = text.strip_prefix("sha256:")?.split_once(':')?;
        let is_hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if digest.len() != 64 || salt.is_empty() || !is_hex(salt) || !is_hex(digest) {
            return None;
        }
        let mut bytes = [0u8; 32];
        for (at, byte) in bytes.iter_mut().enumerate() {
            *byte = u8::from_str_radix(digest.get(2 * at..2 * at + 2)?, 16).ok()?;
        }
        Some(Secret {
            salt: salt.into(),
            digest: bytes,
        })
    }

    /// Whether `password` is the one, in time that does not tell how near it comes.
    pub fn is(&self, password: &[u8]) -> bool {
        is_same(&digest(password, &self.salt), &self.digest)
    }
}

impl std::fmt::Display for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "sha256:{}:", self.salt)?;
        self.digest.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

fn digest(password: &[u8], salt: &str) -> [u8; 32] {
    let mut digest: [u8; 32] = Sha256::new().chain_update(salt).chain_update(password).finalize().into();
    for _ in 1..ROUNDS {
        digest = Sha256::new().chain_update(digest).chain_update(password).finalize().into();
    }
    digest
}

/// One round, of a password that was right before.
fn brief(password: &[u8]) -> [u8; 32] {
    Sha256::new().chain_update(*KEY).chain_update(password).finalize().into()
}

fn is_same(a: &[u8; 32], b: &[u8; 32]) -> bool {
    a.iter().zip(b).fold(0, |differs, (a, b)| differs | (a ^ b)) == 0
}

/// Whether `word` names a command or, with `@`, a group.
pub fn is_known(table: &Table, word: &str) -> bool {
    match word.strip_prefix('@') {
        Some("read" | "write") => true,
        Some(group) => table.commands().iter().any(|command| command.is_of(group)),
        None => table.named(word).is_some(),
    }
}

/// A user, ready for checks.
#[derive(Clone, Debug)]
pub struct User {
    pub name: String,
    secret: Option<Secret>,
    /// The right password by [`brief`], once somebody gave it: who knows it does not wait for those who guess.
    known: OnceLock<[u8; 32]>,
    /// By index of command; `None`: all.
    commands: Option<Vec<bool>>,
    /// The same as they are configured.
    named: Vec<String>,
    prefixes: Vec<Vec<u8>>,
    /// Requests a second; 0: not limited.
    pub rate: u32,
}

impl User {
    /// From its configuration, which was validated.
    pub fn new(config: &UserConfig, table: &Table) -> User {
        let is_named = |command: &crate::command::Command| {
            config.commands.iter().any(|word| match word.strip_prefix('@') {
                Some("read") => command.is_readonly(),
                Some("write") => command.is_write,
                Some(group) => command.is_of(group),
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
            rate: config.rate,
        }
    }

    /// Whether this is the user's password; one without takes any. That is found out away from this thread, which serves
    /// others.
    pub async fn accepts(self: Arc<User>, password: Vec<u8>) -> bool {
        if self.secret.is_none() || password.len() > PASSWORD_MAX {
            return self.secret.is_none();
        }
        if self.remembers(&password) {
            return true;
        }
        let turn = LOOK.acquire().await;
        let looked = tokio::task::spawn_blocking(move || {
            // Who asked may be gone before the hash is done.
            let _turn = turn;
            if self.remembers(&password) {
                return true;
            }
            let is_right = self.secret.as_ref().is_some_and(|secret| secret.is(&password));
            if is_right {
                self.known.get_or_init(|| brief(&password));
            }
            is_right
        });
        looked.await.unwrap_or(false)
    }

    fn remembers(&self, password: &[u8]) -> bool {
        self.known.get().is_some_and(|known| is_same(known, &brief(password)))
    }

    /// Whether it is asked for a password.
    pub fn has_secret(&self) -> bool {
        self.secret.is_some()
    }

    /// Whether the command of this index is allowed.
    pub fn may_run(&self, command: u16) -> bool {
        match &self.commands {
            Some(allowed) => allowed.get(usize::from(command)).copied().unwrap_or(false),
            None => true,
        }
    }

    /// Whether `key` is within its prefixes.
    pub fn may_touch(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Whether it has the commands and keys that `other` has.
    pub fn may_the_same(&self, other: &User) -> bool {
        (&self.named, &self.prefixes) == (&other.named, &other.prefixes)
    }

    /// Whether it may do all that the proxy does, as often as it likes.
    pub fn is_unlimited(&self) -> bool {
        self.commands.is_none() && self.prefixes.is_empty() && self.rate == 0
    }

    /// Whether only some keys are allowed.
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
        assert!(read.is(b"open sesame"));
        assert!(!read.is(b"open"));
        for bad in ["", "secret", "sha256:00", "sha256::00", "sha256:00:zz"] {
            assert_eq!(Secret::parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_user_may_what_it_was_given() {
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
