//! Decompresses sources that arrive with a `Content-Encoding`.

use std::io::Read;

use flate2::bufread::{MultiGzDecoder, ZlibDecoder};

use super::budget::{DownloadBuffer, MemoryBudget};
use super::{Fetched, SourceError};

/// A content coding that needs decompression.
#[derive(Clone, Copy)]
pub enum Encoding {
    Gzip,
    Deflate,
}

impl Encoding {
    /// Parses the header. Unknown values are ignored, because upload tools put things like `utf-8` there.
    pub fn parse(header: &str) -> Option<Encoding> {
        header.to_ascii_lowercase().split(',').find_map(|name| match name.trim() {
            "gzip" | "x-gzip" => Some(Encoding::Gzip),
            "deflate" => Some(Encoding::Deflate),
            _ => None,
        })
    }
}

/// Decompresses a complete body. The size and memory limits apply to the decompressed data.
pub async fn decode(
    encoding: Option<Encoding>,
    mut fetched: Fetched,
    bytes_max: u64,
    budget: &MemoryBudget,
) -> Result<Fetched, SourceError> {
    if let (Some(encoding), Fetched::Found { bytes, total, .. }) = (encoding, &mut fetched) {
        let (input, mut output) = (bytes.clone(), DownloadBuffer::new(budget, bytes.len() as u64, bytes_max)?);
        let inflate = move || {
            let mut reader: Box<dyn Read> = match encoding {
                // The header is sometimes set on files that are not compressed.
                _ if crate::header::sniff(&input).is_some() => return Ok(input),
                Encoding::Gzip => Box::new(MultiGzDecoder::new(&input[..])),
                Encoding::Deflate => Box::new(ZlibDecoder::new(&input[..])),
            };
            let mut buffer = vec![0; 64 << 10];
            loop {
                match reader
                    .read(&mut buffer)
                    .map_err(|error| SourceError::Down(format!("invalid compressed body: {error}")))?
                {
                    0 => return Ok(output.finish()),
                    len => output.push(&buffer[..len])?,
                }
            }
        };
        *bytes = tokio::task::spawn_blocking(inflate)
            .await
            .map_err(|error| SourceError::Down(error.to_string()))??;
        *total = Some(bytes.len() as u64);
    }
    Ok(fetched)
}
