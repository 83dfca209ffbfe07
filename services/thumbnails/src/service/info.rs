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
use crate::source::{Fetched, Want};
use crate::url::Asked;

/// The prefix lengths that are tried in turn to read a header. `None` is the whole source.
const LOOKS: [Option<u64>; 3] = [Some(64 << 10), Some(1 << 20), None];

impl Service {
    /// Responds with the properties of the source as JSON.
    pub(super) async fn info(&self, path: &str) -> Response<Body> {
        let asked = match self.grammar.read(path, WallTime::now().seconds()) {
            Ok(asked) => asked,
            Err(error) => return self.answers.error(&error.into()),
        };
        match self.look(&asked).await {
            Ok((info, bytes)) => self.answers.info(&info, bytes),
            Err(error) => {
                error.log();
                self.answers.error(&error)
            }
        }
    }

    /// Downloads enough of a source to read its header. Also returns the total size of the source, if known.
    async fn look(&self, asked: &Asked) -> Result<(Info, Option<u64>), Error> {
        let limits = self.defaults.limits.with(&asked.options);
        for start in LOOKS {
            let want = Want {
                start,
                ..Want::whole(limits.source_bytes)
            };
            let Fetched::Found { bytes, total, .. } = self.sources.fetch(&asked.source, &want).await? else {
                return Err(Error::Failed);
            };
            let is_whole = start.is_none() || total == Some(bytes.len() as u64);
            // The root of an SVG may follow a long comment.
            let may_be_svg = bytes.trim_ascii_start().iter().take(4).any(|byte| *byte == b'<');
            match header::read(&bytes, limits.frames_file) {
                Ok(mut info) if is_whole || header::is_told_by_start(&bytes, &info) => {
                    if info.format == Format::Svg {
                        (info.width, info.height) = self.drawn_size(bytes).await?;
                    }
                    return Ok((info, total));
                }
                Err(error) if is_whole || (error == HeaderError::Unknown && !may_be_svg) => {
                    return Err(crate::pipeline::Error::from(error).into());
                }
                _ => (),
            }
        }
        Err(Error::Failed)
    }

    /// Parses an SVG to find its size.
    async fn drawn_size(&self, bytes: Bytes) -> Result<(u32, u32), Error> {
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
