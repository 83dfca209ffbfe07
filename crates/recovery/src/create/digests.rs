//! Links the digest of an incremental backup to that of its base.
//!
//! A backup's digest is the XOR of the hashes of its visible versions. An increment that reads every key also computes the digest
//! at its base's snapshot, which shows whether a range deletion or an ingestion has changed that snapshot. This is needed only
//! where the breaks in history do not decide: after the removal of a table or a keyspace, and after a break just before the base.
//!
//! Otherwise the stores skip the unchanged keys, whose share of the digest follows from the base. For example, the base has
//! `a ^ b`, and a store reports that `b` has become `c`. The unchanged keys have `a`, so the new digest is `a ^ c`.

use proto::ferrite_backup::{Manifest, Piece};

/// The digest of a finished backup.
pub fn of(manifest: &Manifest) -> u64 {
    manifest
        .sections
        .iter()
        .fold(sum(&manifest.pieces).digest, |sum, section| sum ^ section.digest)
}

/// Returns a piece that stands for all of `pieces` in [`complete`].
pub fn sum(pieces: &[Piece]) -> Piece {
    pieces.iter().fold(Piece::default(), |sum, piece| Piece {
        digest: sum.digest ^ piece.digest,
        base_digest: sum.base_digest ^ piece.base_digest,
        skips_unchanged: sum.skips_unchanged || piece.skips_unchanged,
        ..sum
    })
}

/// Adds the skipped keys to the digests of `pieces`. Returns false if none were skipped, and the base's snapshot has changed.
pub fn complete(pieces: &mut [Piece], of_base: u64) -> bool {
    let mut missing = pieces.iter().fold(of_base, |sum, piece| sum ^ piece.base_digest);
    for piece in pieces.iter_mut().filter(|piece| piece.skips_unchanged) {
        piece.digest ^= missing;
        piece.base_digest ^= missing;
        (piece.skips_unchanged, missing) = (false, 0);
    }
    missing == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_increment_that_skips_keys_can_be_the_base_of_one_that_reads_all() {
        let piece = |base_digest, digest, skips_unchanged| Piece {
            digest,
            base_digest,
            skips_unchanged,
            ..Piece::default()
        };
        let [a, b, c] = [1, 2, 4];
        let mut increment = [piece(0, 0, true), piece(b, c, true)];
        assert!(complete(&mut increment, a ^ b));
        assert!(complete(&mut [piece(a ^ c, a ^ c, false)], sum(&increment).digest));
        assert!(!complete(&mut [piece(c, c, false)], sum(&increment).digest));
    }
}
