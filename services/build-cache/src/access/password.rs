//! Password hashes in the formats of Apache's `htpasswd`.

use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use blob_store::Key;
use md5::{Digest as _, Md5};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::sync::Semaphore;

/// The cost of new hashes.
const BCRYPT_COST: u32 = 10;
/// The limit of `htpasswd`. The cost of MD5-crypt grows with the length of the password.
const PASSWORD_MAX: usize = 255;

/// Hashes are computed one at a time, so that wrong passwords can occupy at most one core.
static HASHING: Semaphore = Semaphore::const_new(1);

/// Hashes a password with bcrypt and a random salt.
pub fn hash(password: &str) -> anyhow::Result<String> {
    anyhow::ensure!((1..=72).contains(&password.len()), "the password must be 1 to 72 bytes long");
    Ok(bcrypt::hash(password, BCRYPT_COST)?)
}

/// A parsed hash. It remembers the correct password's SHA-256, because clients send the password with every request.
pub struct PasswordHash {
    scheme: Scheme,
    verified: OnceLock<Key>,
}

enum Scheme {
    Bcrypt(String),
    Md5Crypt {
        magic: &'static str,
        salt: String,
        checksum: String,
    },
    Sha1(Vec<u8>),
}

impl FromStr for PasswordHash {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<PasswordHash, Self::Err> {
        let expected =
            "expected a bcrypt, MD5 or SHA-1 hash; create one with `htpasswd -B` or `ferrite-build-cache hash-password`";
        Ok(PasswordHash {
            scheme: Scheme::parse(text).ok_or(expected)?,
            verified: OnceLock::new(),
        })
    }
}

impl PasswordHash {
    /// Returns true if `password` is correct.
    pub async fn verify(self: Arc<Self>, password: &[u8]) -> bool {
        let fingerprint = Key::sha256(password);
        if self.verified.get() == Some(&fingerprint) {
            return true;
        }
        if password.len() > PASSWORD_MAX {
            return false;
        }
        let permit = HASHING.acquire().await.expect("the semaphore is never closed");
        let password = password.to_vec();
        let verify = move || {
            let _permit = permit;
            // A build starts with many parallel requests, and one of them may have finished by now.
            let is_correct = self.verified.get() == Some(&fingerprint) || self.scheme.matches(&password);
            if is_correct {
                self.verified.get_or_init(|| fingerprint);
            }
            is_correct
        };
        tokio::task::spawn_blocking(verify).await.unwrap_or(false)
    }
}

impl Scheme {
    fn parse(text: &str) -> Option<Scheme> {
        if let Some(encoded) = text.strip_prefix("{SHA}") {
            return STANDARD
                .decode(encoded)
                .ok()
                .filter(|hash| hash.len() == 20)
                .map(Scheme::Sha1);
        }
        if let Some(magic) = ["$apr1$", "$1$"].into_iter().find(|magic| text.starts_with(magic)) {
            let (salt, checksum) = text[magic.len()..].split_once('$')?;
            return (salt.len() <= 8 && checksum.len() == 22).then(|| Scheme::Md5Crypt {
                magic,
                salt: salt.to_owned(),
                checksum: checksum.to_owned(),
            });
        }
        let cost = bcrypt::HashParts::from_str(text).ok()?.get_cost();
        (4..=31).contains(&cost).then(|| Scheme::Bcrypt(text.to_owned()))
    }

    fn matches(&self, password: &[u8]) -> bool {
        // Comparing digests keeps the timing independent of the stored hash.
        let equal = |a: &[u8], b: &[u8]| Key::sha256(a) == Key::sha256(b);
        match self {
            Scheme::Bcrypt(hash) => bcrypt::verify(password, hash).unwrap_or(false),
            Scheme::Md5Crypt { magic, salt, checksum } => {
                equal(&md5_crypt(password, magic.as_bytes(), salt.as_bytes()), checksum.as_bytes())
            }
            Scheme::Sha1(hash) => equal(digest(&SHA1_FOR_LEGACY_USE_ONLY, password).as_ref(), hash),
        }
    }
}

/// The checksum of FreeBSD's MD5-crypt. Apache's variant, the default of `htpasswd`, differs only in `magic`.
fn md5_crypt(password: &[u8], magic: &[u8], salt: &[u8]) -> Vec<u8> {
    let md5 = |parts: &[&[u8]]| -> [u8; 16] { Md5::digest(parts.concat()).into() };
    let mut seed = [password, magic, salt].concat();
    seed.extend(md5(&[password, salt, password]).iter().cycle().take(password.len()));
    let mut bits = password.len();
    while bits > 0 {
        seed.push(if bits & 1 == 1 { 0 } else { password[0] });
        bits >>= 1;
    }
    let mut state = md5(&[&seed]);
    for round in 0..1000 {
        let (first, last) = if round % 2 == 1 {
            (password, &state[..])
        } else {
            (&state[..], password)
        };
        let second = if round % 3 == 0 { &[] } else { salt };
        let third = if round % 7 == 0 { &[] } else { password };
        state = md5(&[first, second, third, last]);
    }
    // The bytes are permuted, and then written six bits at a time, least significant first.
    const ORDER: [usize; 16] = [12, 6, 0, 13, 7, 1, 14, 8, 2, 15, 9, 3, 5, 10, 4, 11];
    const ALPHABET: &[u8; 64] = b"./0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz";
    let number = u128::from_le_bytes(ORDER.map(|at| state[at]));
    (0..22).map(|digit| ALPHABET[(number >> (6 * digit)) as usize & 63]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The hashes come from `htpasswd` and `openssl passwd`.
    #[tokio::test]
    async fn only_the_correct_password_matches() {
        for (password, text) in [
            ("a:b", "$2y$05$kdML4lNuBKjD9n6frh2o5.WgUZvnR9gUI77UDzsQAjKdJQmS.YpcK"),
            ("secret", "$apr1$tM5.9dMm$gogghFDY.PQWi84kMqO8f0"),
            ("", "$apr1$UfmuaXuU$gXWeGtn4bYDCjwfbKi3vA1"),
            (
                "pässword of more than thirty-two bytes",
                "$apr1$mgHo.U2w$WS9LwUnskkDzht6XPFZ5f0",
            ),
            ("secret", "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="),
            ("secret", "$1$abc$iCQ2D3nhptRYi27fDYv2s1"),
        ] {
            let hash: Arc<PasswordHash> = Arc::new(text.parse().expect(text));
            for attempt in ["wrong", password, "wrong", text, password] {
                assert_eq!(
                    hash.clone().verify(attempt.as_bytes()).await,
                    attempt == password,
                    "{text} {attempt}"
                );
            }
        }
    }

    #[test]
    fn other_formats_are_rejected() {
        for text in [
            "",
            "plain",
            "$2y$05$short",
            "$apr1$salt",
            "$apr1$salt$short",
            "{SHA}YQ==",
            "$6$salt$x",
        ] {
            assert!(text.parse::<PasswordHash>().is_err(), "{text}");
        }
    }
}
