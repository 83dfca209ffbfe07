//! Encryption at rest: keys, their rotation, and sealing. All primitives come from `ring`.
//!
//! There are three levels of keys:
//!
//! ```text
//! MasterKey   from a file or a command; seals only the file KEYS
//! Key         a data key in the Keyring of a store or PD member; a new one every week
//! Cipher      AES-256-GCM under HKDF-SHA256(data key, random salt); one for each file, or for each 4 GiB of records
//! ```
//!
//! Sealed data starts with a [`Header`], which is the data key's ID and the salt. Nothing maps paths to keys, so files can move.
//! The nonce is a position that a cipher uses only once:
//!
//! - A file that is written once takes a [`Cipher`] of its own, and the offset of each block ([`Key::new_file`], [`stream`]).
//! - A log may write the same offset twice, so each of its *records* stores its header and position ([`Key::seal`]).
//!
//! Callers keep their checksums outside the sealed bytes. A torn write or a flipped bit therefore fails a checksum as it does
//! without encryption, and [`Error::Forged`] means that the data was changed together with its checksum.
//!
//! `docs/internals/encryption.md` describes the whole design.

mod cipher;
mod config;
mod error;
mod invariants;
mod key;
mod keyring;
mod master;
mod source;
pub mod stream;
mod usage;

pub use cipher::{Cipher, Header, KeyId, Purpose, TAG_BYTES};
pub use config::{EncryptionConfig, Method};
pub use error::{Error, Result};
pub use key::Key;
pub use keyring::{KEYS_FILE, Keyring};
pub use master::{MasterKey, MasterKeys, forbid_core_dumps};
pub use source::KeySource;
pub use usage::{KeyReport, Report, Usage};
