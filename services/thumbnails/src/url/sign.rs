//! URL signatures: HMAC-SHA256 with a salt, as imgproxy computes them.

use base64::Engine as _;
use base64::engine::general_purpose::{URL_SAFE, URL_SAFE_NO_PAD};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The length of an untruncated signature in bytes.
pub const SIZE_MAX: usize = 32;

/// Signs and verifies paths. All key and salt pairs are valid at once, so that keys can be rotated.
#[derive(Clone, Debug)]
pub struct Signer {
    pairs: Vec<(Vec<u8>, Vec<u8>)>,
    size: usize,
    trusted: Vec<String>,
}

impl Signer {
    /// `keys` and `salts` are hexadecimal and must be equal in number. Signatures are truncated to `size` bytes.
    pub fn new(keys: &[String], salts: &[String], size: usize, trusted: &[String]) -> Result<Signer, String> {
        if keys.len() != salts.len() {
            return Err(format!(
                "{} keys and {} salts: expected a salt for each key",
                keys.len(),
                salts.len()
            ));
        }
        if !(1..=SIZE_MAX).contains(&size) {
            return Err(format!("a signature of {size} bytes: expected 1 to {SIZE_MAX}"));
        }
        let mut pairs = Vec::with_capacity(keys.len());
        for (number, (key, salt)) in keys.iter().zip(salts).enumerate() {
            let part =
                |text: &str, what: &str| hex::decode(text).map_err(|_| format!("{what} {number}: expected hexadecimal digits"));
            let (key, salt) = (part(key, "key")?, part(salt, "salt")?);
            if key.is_empty() {
                return Err(format!("key {number} is empty: set a secret key"));
            }
            pairs.push((key, salt));
        }
        Ok(Signer {
            pairs,
            size,
            trusted: trusted.to_vec(),
        })
    }

    /// Returns true if no keys or trusted signatures are configured, so any signature is accepted.
    pub fn is_open(&self) -> bool {
        self.pairs.is_empty() && self.trusted.is_empty()
    }

    /// Returns true if `signature` is valid for `path`, which starts at the `/` after the signature.
    pub fn verify(&self, signature: &str, path: &str) -> bool {
        if self.is_open() {
            return true;
        }
        // The operator may configure strings that are accepted as any signature. They are compared in constant time.
        if self
            .trusted
            .iter()
            .any(|trusted| same(trusted.as_bytes(), signature.as_bytes()))
        {
            return true;
        }
        let Ok(given) = decode(signature) else { return false };
        if given.len() != self.size {
            return false;
        }
        // Try every pair, so that timing does not reveal which one matched.
        self.pairs.iter().fold(false, |found, (key, salt)| {
            let digest = digest(key, salt, path);
            found | same(&digest[..self.size], &given)
        })
    }

    /// Signs `path` with the first pair. Returns an empty string if there are no keys.
    pub fn sign(&self, path: &str) -> String {
        match self.pairs.first() {
            Some((key, salt)) => URL_SAFE_NO_PAD.encode(&digest(key, salt, path)[..self.size]),
            None => String::new(),
        }
    }
}

fn decode(signature: &str) -> Result<Vec<u8>, base64::DecodeError> {
    if signature.ends_with('=') {
        URL_SAFE.decode(signature)
    } else {
        URL_SAFE_NO_PAD.decode(signature)
    }
}

fn digest(key: &[u8], salt: &[u8], path: &str) -> [u8; SIZE_MAX] {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("HMAC takes keys of every length");
    mac.update(salt);
    mac.update(path.as_bytes());
    mac.finalize().into_bytes().into()
}

/// Compares two slices in a time that depends only on their lengths.
pub fn same(left: &[u8], right: &[u8]) -> bool {
    left.len() == right.len() && left.iter().zip(right).fold(0, |sum, (l, r)| sum | (l ^ r)) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signer(size: usize) -> Signer {
        // The key and salt from imgproxy's documentation: "secret" and "hello".
        Signer::new(&["736563726574".into()], &["68656C6C6F".into()], size, &[]).expect("valid")
    }

    #[test]
    fn the_documented_vector_of_imgproxy_verifies() {
        let path = "/rs:fill:300:400:0/g:sm/aHR0cDovL2V4YW1w/bGUuY29tL2ltYWdl/cy9jdXJpb3NpdHku/anBn.png";
        let signature = "oKfUtW34Dvo2BGQehJFR4Nr0_rIjOtdtzJ3QFsUcXH8";
        assert!(signer(32).verify(signature, path));
        assert_eq!(signer(32).sign(path), signature);
        assert!(!signer(32).verify(signature, &path.replace("300", "301")));
        assert!(!signer(32).verify("", path));
        assert!(!signer(32).verify("@@", path));
    }

    #[test]
    fn truncated_signatures_have_exactly_their_size() {
        let short = signer(8);
        let signature = short.sign("/x");
        assert!(short.verify(&signature, "/x"));
        assert!(short.verify(&format!("{signature}="), "/x"), "padding is accepted");
        assert!(!short.verify(&signer(32).sign("/x"), "/x"));
        assert!(!signer(32).verify(&signature, "/x"));
    }

    #[test]
    fn any_pair_and_trusted_names_are_valid() {
        let keys = ["aa".to_owned(), "bb".to_owned()];
        let salts = ["".to_owned(), "cc".to_owned()];
        let both = Signer::new(&keys, &salts, 32, &["let-me-in".to_owned()]).expect("valid");
        for number in 0..2 {
            let one = Signer::new(&keys[number..=number], &salts[number..=number], 32, &[]).expect("valid");
            assert!(both.verify(&one.sign("/p"), "/p"));
        }
        assert!(both.verify("let-me-in", "/p"));
        assert!(!both.verify("let-me-i", "/p"));
        assert!(!both.verify("unsafe", "/p"));
    }

    #[test]
    fn invalid_keys_and_sizes_are_rejected() {
        assert!(Signer::new(&["aa".into()], &[], 32, &[]).is_err());
        assert!(Signer::new(&["a".into()], &["".into()], 32, &[]).is_err());
        assert!(Signer::new(&["".into()], &["".into()], 32, &[]).is_err());
        assert!(Signer::new(&["aa".into()], &["zz".into()], 32, &[]).is_err());
        assert!(Signer::new(&["aa".into()], &["aa".into()], 0, &[]).is_err());
    }
}
