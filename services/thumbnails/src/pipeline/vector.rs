//! The pipeline for SVG, whose size is known only after parsing, and which is rendered directly at the final scale.

use std::cell::Cell;

use super::{Error, Job};
use crate::codec::{CodecError, svg};
use crate::geometry::Plan;
use crate::header::Info;
use crate::limits::MEGA;
use crate::picture::Picture;
use crate::url::options::{Options, Resizing};

struct Layout {
    /// The header, with the nominal size filled in.
    info: Info,
    plan: Plan,
    /// The size to render at.
    canvas: (u32, u32),
    /// Peak memory for the canvas and the result.
    bytes: u64,
}

impl Job<'_> {
    /// Parses an SVG and returns the memory that its pixels need, which [`Job::estimate`] leaves out.
    pub(super) fn estimate_canvas(&self, info: &Info) -> Result<u64, Error> {
        Ok(self.layout(info, self.drawing()?.size())?.bytes)
    }

    pub(super) fn draw(&self, info: &Info) -> Result<(Picture, Plan), Error> {
        let drawing = self.drawing()?;
        let Layout { info, plan, canvas, .. } = self.layout(info, drawing.size())?;
        let pixels = Cell::new(0);
        let decode = |bytes: &[u8], size| match self.embedded(bytes, size, &pixels) {
            Ok(picture) => Ok(Some(picture)),
            Err(error) if matches!(error.downcast_ref::<Error>(), Some(Error::Header(_) | Error::Codec(_))) => Ok(None),
            Err(error) => Err(CodecError::decode("SVG", format!("embedded image: {error}"))),
        };
        let picture = drawing.draw(canvas, &decode);
        self.check_cancelled()?;
        self.trim_and_scale(picture?, &info, plan)
    }

    fn drawing(&self) -> Result<svg::Drawing<'_>, Error> {
        let drawing = svg::Drawing::new(
            self.bytes,
            svg::Context {
                fonts: &self.defaults.fonts,
                cancelled: self.cancelled,
            },
        );
        self.check_cancelled()?;
        Ok(drawing?)
    }

    fn layout(&self, info: &Info, (width, height): (u32, u32)) -> Result<Layout, Error> {
        let limits = self.limits();
        let times = |side: u32, factor: f64| ((f64::from(side) * factor).round() as u32).max(1);
        // The units of an SVG are arbitrary, so a large one is scaled down to the resolution limit and not rejected.
        let fit = (limits.resolution * MEGA / f64::from(width) / f64::from(height))
            .sqrt()
            .min(1.0);
        let info = Info {
            width: times(width, fit),
            height: times(height, fit),
            ..info.clone()
        };
        let upright = self.upright(&info);
        let plan = Plan::new(upright.0, upright.1, self.options, true);
        limits.check_result(plan.result())?;
        let across = times(upright.0, f64::from(plan.scaled.0) / f64::from(plan.crop.0));
        let down = times(upright.1, f64::from(plan.scaled.1) / f64::from(plan.crop.1));
        let canvas = if self.options.trim.is_some() {
            // The scale depends on what trimming leaves.
            (info.width, info.height)
        } else if self.swaps_axes(&info) {
            (down, across)
        } else {
            (across, down)
        };
        let pixels = (u64::from(canvas.0) * u64::from(canvas.1)).max(plan.result().0 * plan.result().1);
        let bytes = limits
            .check_scaled(pixels.saturating_mul(8))?
            .max(self.finishing_bytes(&plan, &info, 4));
        Ok(Layout {
            info,
            plan,
            canvas,
            bytes,
        })
    }

    /// Decodes an embedded image. The resolution limit applies to all of them together, which `pixels` counts.
    fn embedded(&self, bytes: &[u8], (width, height): (u32, u32), pixels: &Cell<u64>) -> anyhow::Result<Picture> {
        self.check_cancelled()?;
        let options = Options {
            resizing: Resizing::Force,
            width,
            height,
            auto_rotate: Some(true),
            strip_color_profile: Some(true),
            max_animation_frames: Some(1),
            max_src_resolution: self.options.max_src_resolution,
            ..Options::default()
        };
        let job = Job {
            bytes,
            options: &options,
            accepted: &[],
            ..*self
        };
        let (estimate, max) = (job.estimate()?, self.limits().resolution);
        pixels.set(pixels.get() + estimate.info.pixels());
        anyhow::ensure!(
            pixels.get() as f64 <= max * MEGA,
            "the images exceed {max} megapixels in total (limits.resolution-max)"
        );
        // The render tree and its layers are not in memory at this point.
        anyhow::ensure!(
            estimate.bytes + job.estimate_content(&estimate.info)? <= svg::TREE_BYTES_MAX + svg::RENDER_BYTES_MAX,
            "decoding it needs too much memory"
        );
        Ok(job.picture()?)
    }
}
