//! LZ4 blocks, whose plain size is stored elsewhere.

use lz4::block;

const FITS: &str = "a block is far below 2 GiB, and its buffer fits any result";

pub fn compress(plain: &[u8]) -> Vec<u8> {
    block::compress(plain, None, false).expect(FITS)
}

/// Like [`compress`], with a buffer that can be used again.
pub(crate) fn compress_in<'a>(plain: &[u8], buffer: &'a mut Vec<u8>) -> &'a [u8] {
    let bytes_max = block::compress_bound(plain.len()).expect(FITS);
    if buffer.len() < bytes_max {
        buffer.resize(bytes_max, 0);
    }
    let bytes = block::compress_to_buffer(plain, None, false, buffer).expect(FITS);
    &buffer[..bytes]
}

/// Returns `None` unless `compressed` is a valid block with exactly `plain_bytes`.
pub fn decompress(compressed: &[u8], plain_bytes: usize) -> Option<Vec<u8>> {
    let plain = block::decompress(compressed, Some(plain_bytes.try_into().ok()?)).ok()?;
    (plain.len() == plain_bytes).then_some(plain)
}
