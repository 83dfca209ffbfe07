//! The entry point of the fuzz target `rocksdb_table`. The tests of this crate run it too.

use crate::frame::Checksum;
use crate::{FOOTER_BYTES, Reader, Result, Writer};

/// Reads `data` as a table. If that succeeds, a table written from its pairs must contain the same pairs.
pub fn table(data: &[u8]) {
    // Checksums would stop nearly every mutation before it reaches the parsers.
    let mut unchecked = data.to_vec();
    if let Some(footer) = unchecked.last_chunk_mut::<FOOTER_BYTES>() {
        footer[0] = Checksum::None as u8;
    }
    for input in [data, unchecked.as_slice()] {
        let Ok(read) = pairs(input) else { continue };
        let mut writer = Writer::default();
        for (key, value) in &read {
            writer.push(key, value);
        }
        let reread = writer.finish(&[]).map_or(Ok(Vec::new()), |table| pairs(&table));
        assert!(reread == Ok(read), "a rewritten table differs");
    }
}

/// Reads all pairs of a table.
pub fn pairs(table: &[u8]) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let (mut reader, mut pairs) = (Reader::open(table)?, Vec::new());
    while reader.advance()? {
        pairs.push((reader.key().to_vec(), reader.value().to_vec()));
    }
    Ok(pairs)
}
