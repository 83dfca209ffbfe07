//! The `/info` endpoint, which describes a source from its header.

use ::bytes::Bytes;
use base::{MonoTime, WallTime};
use http::Response;

use super::{Body, CancelGuard, Service};
use crate::codec::svg;
use crate::error::Error;
use crate::format::Format;
use crate::header::{self, HeaderError, Info};
use crate::pool::Cancel;
use crate::source::{FetchOptions, Fetched};
use crate::url::ParsedUrl;

/// The prefix lengths that are tried in turn to read a header. `None` is the whole source.
const PREFIX_LENGTHS: [Option<u64>; 3] = [Some(64 << 10), Some(1 << 20), None];

impl Service {
    /// Responds with the properties of the source as JSON.
    pub(super) async fn info(&self, path: &str) -> Response<Body> {
        let url = match self.parser.parse(path, WallTime::now().seconds()) {
            Ok(url) => url,
            Err(error) => return self.responder.error(&error.into()),
        };
        let read = tokio::time::timeout(self.timeout, self.read_header(&url));
        match read.await.unwrap_or(Err(Error::Timeout)) {
            Ok((info, bytes)) => self.responder.info(&info, bytes),
            Err(error) => {
                error.log();
                self.responder.error(&error)
            }
        }
    }

    /// Downloads enough of a source to read its header. Also returns the total size of the source, if known.
    async fn read_header(&self, url: &ParsedUrl) -> Result<(Info, Option<u64>), Error> {
        let limits = self.defaults.limits.with(&url.options);
        for start in PREFIX_LENGTHS {
            let fetch_options = FetchOptions {
                start,
                ..FetchOptions::whole(limits.source_bytes)
            };
            let Fetched::Found { bytes, total, .. } = self.sources.fetch(&url.source, &fetch_options).await? else {
                return Err(Error::Failed);
            };
            let is_complete = start.is_none() || total == Some(bytes.len() as u64);
            // The root of an SVG may follow a long comment.
            let may_be_svg = bytes.trim_ascii_start().iter().take(4).any(|byte| *byte == b'<');
            match header::read(&bytes, limits.frames_file) {
                Ok(mut info) if is_complete || header::is_complete_from_prefix(&bytes, &info) => {
                    if info.format == Format::Svg {
                        (info.width, info.height) = self.svg_size(bytes).await?;
                    }
                    return Ok((info, total));
                }
                Err(error) if is_complete || (error == HeaderError::Unknown && !may_be_svg) => {
                    return Err(crate::pipeline::Error::from(error).into());
                }
                _ => (),
            }
        }
        Err(Error::Failed)
    }

    /// Parses an SVG to find its size.
    async fn svg_size(&self, bytes: Bytes) -> Result<(u32, u32), Error> {
        let cancel = Cancel::at(MonoTime::now() + self.timeout);
        let _guard = CancelGuard(cancel.clone());
        let cost = bytes.len() as u64 + svg::TREE_BYTES_MAX;
        let (fonts, stop) = (self.defaults.fonts.clone(), cancel.clone());
        let read = move || {
            let context = svg::Context {
                fonts: &fonts,
                cancelled: &|| stop.is_cancelled(),
            };
            svg::Drawing::new(&bytes, context).map(|drawing| drawing.size())
        };
        let size = self.run(cost, cancel, read).await?;
        Ok(size.map_err(crate::pipeline::Error::from)?)
    }
}
