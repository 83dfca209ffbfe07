//! Computes sizes and positions from the URL options, as imgproxy does. This module does not touch pixels.

use crate::url::options::{Anchor, Crop, Gravity, Options, Resizing};

/// The geometric steps for an image of known size. All sizes refer to the upright image.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Plan {
    /// The size of the source area that is used.
    pub crop: (u32, u32),
    pub crop_gravity: Gravity,
    /// The size that the area is scaled to.
    pub scaled: (u32, u32),
    /// The size that the scaled image is cropped to, positioned by `gravity`.
    pub cut: (u32, u32),
    pub gravity: Gravity,
    /// The size and gravity of the canvas that the image is then extended to.
    pub extend: Option<((u32, u32), Gravity)>,
    /// Top, right, bottom, left.
    pub padding: [u32; 4],
    /// The effective device pixel ratio. It is already applied to sizes and padding, but not to pixel offsets.
    pub dpr: f64,
}

impl Plan {
    /// Plans the steps for an upright image of `width` by `height`. Vector images may always be enlarged.
    pub fn new(width: u32, height: u32, options: &Options, is_vector: bool) -> Plan {
        let crop = options.crop.map_or((width, height), |crop| crop_size(width, height, crop));
        let mut scale = Scale::new(crop, options, is_vector);
        let plan = Plan::at(&scale, crop, options);
        let (width, height) = plan.result();
        match options.max_result_dimension.map(u64::from) {
            Some(max) if width.max(height) > max => {
                scale.multiply(max as f64 / width.max(height) as f64);
                Plan::at(&scale, crop, options)
            }
            _ => plan,
        }
    }

    fn at(scale: &Scale, crop: (u32, u32), options: &Options) -> Plan {
        let crop_gravity = options.crop.and_then(|crop| crop.gravity).unwrap_or(options.gravity);
        let scaled = (round(f64::from(crop.0) * scale.x), round(f64::from(crop.1) * scale.y));
        let target = |side: u32, zoom: f64| times(side, scale.dpr * zoom);
        let target = (target(options.width, options.zoom.0), target(options.height, options.zoom.1));
        let cut = cut_size(scaled, target, options);
        let is_target = target.0 > 0 || target.1 > 0;
        let extend = match (options.extend, options.extend_ratio) {
            (Some(gravity), _) if is_target => Some(((target.0.max(cut.0), target.1.max(cut.1)), gravity)),
            (None, Some(gravity)) if target.0 > 0 && target.1 > 0 => Some((ratio_size(cut, target), gravity)),
            _ => None,
        };
        Plan {
            crop,
            crop_gravity,
            scaled,
            cut,
            gravity: options.gravity,
            extend,
            padding: options
                .padding
                .map(|side| (f64::from(side) * scale.dpr).round_ties_even() as u32),
            dpr: scale.dpr,
        }
    }

    /// The size of the result.
    pub fn result(&self) -> (u64, u64) {
        let (width, height) = self.extend.map_or(self.cut, |(size, _)| size);
        let [top, right, bottom, left] = self.padding.map(u64::from);
        (u64::from(width) + left + right, u64::from(height) + top + bottom)
    }

    /// Returns the peak number of pixels in memory while an image, decoded at `eighths` of `source`, is rotated, cropped and
    /// scaled.
    pub fn pixels_max(&self, source: (u32, u32), eighths: u32, has_alpha: bool) -> u64 {
        let side = |side: u32| (u64::from(side) * u64::from(eighths)).div_ceil(8);
        let whole = side(source.0) * side(source.1);
        let turning = 2 * whole;
        if (self.crop, self.scaled) == (source, source) {
            return turning;
        }
        let (width, height) = (side(self.crop.0), side(self.crop.1));
        let (to_width, to_height) = (u64::from(self.scaled.0), u64::from(self.scaled.1));
        let scaled = to_width * to_height;
        // The image is scaled along one axis first, and the rotation determines which.
        let between = (width * to_height).max(height * to_width).max(scaled);
        // Cropping and premultiplying alpha each need a copy.
        let copies = width * height * (u64::from(self.crop != source) + u64::from(has_alpha));
        turning.max((whole + copies).saturating_add(between).saturating_add(scaled))
    }
}

struct Scale {
    x: f64,
    y: f64,
    dpr: f64,
}

impl Scale {
    fn new((width, height): (u32, u32), options: &Options, is_vector: bool) -> Scale {
        let (width, height) = (f64::from(width), f64::from(height));
        let wanted = |side: u32, own: f64| if side == 0 { own } else { f64::from(side) };
        let (to_x, to_y) = (wanted(options.width, width), wanted(options.height, height));
        // The shrink factor of each side.
        let (mut x, mut y) = (width / to_x, height / to_y);
        if x != 1.0 || y != 1.0 {
            let is_upright = |x: f64, y: f64| x < y;
            let resizing = match options.resizing {
                Resizing::Auto if is_upright(width, height) == is_upright(to_x, to_y) => Resizing::Fill,
                Resizing::Auto => Resizing::Fit,
                other => other,
            };
            match resizing {
                Resizing::Force => (),
                _ if options.width == 0 => x = y,
                _ if options.height == 0 => y = x,
                Resizing::Fill | Resizing::FillDown => (x, y) = (x.min(y), x.min(y)),
                Resizing::Fit | Resizing::Auto => (x, y) = (x.max(y), x.max(y)),
            }
        }
        x /= options.zoom.0;
        y /= options.zoom.1;
        let mut dpr = options.dpr;
        if !options.enlarge && !is_vector {
            let least = x.min(y);
            if least < 1.0 {
                x /= least;
                y /= least;
                // Without `extend`, the target grows by the enlargement that was not applied.
                if options.extend.is_none() {
                    dpr /= least;
                }
            }
            // Do not exceed the resolution of the source.
            dpr = dpr.min(x.min(y)).max(f64::MIN_POSITIVE);
        }
        // A minimum of 0 gives an infinite bound.
        let most = (width / f64::from(options.min_width), height / f64::from(options.min_height));
        if most.0 < x {
            (x, y) = (most.0, y / (x / most.0));
        }
        if most.1 < y {
            (x, y) = (x / (y / most.1), most.1);
        }
        x /= dpr;
        y /= dpr;
        Scale {
            x: 1.0 / x.min(width),
            y: 1.0 / y.min(height),
            dpr,
        }
    }

    fn multiply(&mut self, by: f64) {
        self.x *= by;
        self.y *= by;
        self.dpr *= by;
    }
}

fn round(side: f64) -> u32 {
    (side.round() as u32).max(1)
}

/// `side` times `factor`, rounded. A target that rounds to 0 is unconstrained.
fn times(side: u32, factor: f64) -> u32 {
    (f64::from(side) * factor).round() as u32
}

fn ratio(one: u32, other: u32) -> f64 {
    f64::from(one) / f64::from(other)
}

fn crop_size(width: u32, height: u32, crop: Crop) -> (u32, u32) {
    let side = |wanted: f64, own: u32| {
        let side = match wanted {
            0.0 => own,
            part if part < 1.0 => round(part * f64::from(own)),
            pixels => pixels as u32,
        };
        side.min(own)
    };
    (side(crop.width, width), side(crop.height, height))
}

fn cut_size(scaled: (u32, u32), target: (u32, u32), options: &Options) -> (u32, u32) {
    let is_down = options.resizing == Resizing::FillDown && !options.enlarge && target.0 > 0 && target.1 > 0;
    let missing = (
        f64::from(target.0) / f64::from(scaled.0),
        f64::from(target.1) / f64::from(scaled.1),
    );
    let wanted = match () {
        // If the image is smaller than requested, use its largest area with the requested aspect ratio.
        () if is_down && missing.0 > missing.1 && missing.0 > 1.0 => (scaled.0, times(scaled.0, ratio(target.1, target.0))),
        () if is_down && missing.1 > missing.0 && missing.1 > 1.0 => (times(scaled.1, ratio(target.0, target.1)), scaled.1),
        () => target,
    };
    let side = |wanted: u32, own: u32| if wanted == 0 { own } else { wanted.min(own) };
    (side(wanted.0, scaled.0), side(wanted.1, scaled.1))
}

/// Returns the smallest canvas that contains `size` and has the aspect ratio of `target`.
fn ratio_size(size: (u32, u32), target: (u32, u32)) -> (u32, u32) {
    if ratio(target.0, size.0) > ratio(target.1, size.1) {
        (times(size.1, ratio(target.0, target.1)).max(size.0), size.1)
    } else {
        (size.0, times(size.0, ratio(target.1, target.0)).max(size.1))
    }
}

/// Converts an offset from a URL to pixels. A magnitude below 1 is a fraction of `outer`, and other values are multiplied by
/// `scale`.
pub fn offset(named: f64, outer: u32, scale: f64) -> i64 {
    let by = if named.abs() < 1.0 { f64::from(outer) } else { scale };
    i64::from((named * by).round() as i32)
}

/// Returns the top left corner of `inner` within `outer`, clamped so that it stays inside if it fits. Pixel offsets are
/// multiplied by `scale`. `Smart` is treated as the centre; callers that have pixels use [`crate::ops::smart`].
pub fn position(outer: (u32, u32), inner: (u32, u32), gravity: Gravity, scale: f64) -> (i64, i64) {
    let (left, top) = position_over(outer, inner, gravity, scale);
    let within = |at: i64, outer: u32, inner: u32| at.clamp(0, outer.saturating_sub(inner).into());
    (within(left, outer.0, inner.0), within(top, outer.1, inner.1))
}

/// Like `position`, but `inner` may extend outside `outer`.
pub fn position_over(outer: (u32, u32), inner: (u32, u32), gravity: Gravity, scale: f64) -> (i64, i64) {
    let (across, down) = sides(gravity.anchor);
    let left = axis(outer.0, inner.0, gravity.x, across, scale);
    (left, axis(outer.1, inner.1, gravity.y, down, scale))
}

#[derive(Clone, Copy)]
enum Side {
    Start,
    Middle,
    End,
    Focus,
}

fn sides(anchor: Anchor) -> (Side, Side) {
    use Side::{End, Focus, Middle, Start};
    match anchor {
        Anchor::Center | Anchor::Smart => (Middle, Middle),
        Anchor::North => (Middle, Start),
        Anchor::South => (Middle, End),
        Anchor::East => (End, Middle),
        Anchor::West => (Start, Middle),
        Anchor::NorthEast => (End, Start),
        Anchor::NorthWest => (Start, Start),
        Anchor::SouthEast => (End, End),
        Anchor::SouthWest => (Start, End),
        Anchor::Focus => (Focus, Focus),
    }
}

fn axis(outer: u32, inner: u32, named: f64, side: Side, scale: f64) -> i64 {
    let pixels = offset(named, outer, scale);
    let (outer, inner) = (i64::from(outer), i64::from(inner));
    match side {
        Side::Start => pixels,
        Side::End => outer - inner - pixels,
        Side::Middle => (outer - inner + 1) / 2 + pixels,
        // A focus point is always a fraction of the outer size, even if it is 1.
        Side::Focus => (named * outer as f64).round() as i64 - inner / 2,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(size: (u32, u32), set: impl FnOnce(&mut Options)) -> Plan {
        let mut options = Options::default();
        set(&mut options);
        Plan::new(size.0, size.1, &options, false)
    }

    fn sizes(size: (u32, u32), resizing: Resizing, width: u32, height: u32, enlarge: bool) -> ((u32, u32), (u32, u32)) {
        let plan = plan(size, |options| {
            (options.resizing, options.width, options.height, options.enlarge) = (resizing, width, height, enlarge);
        });
        (plan.scaled, plan.cut)
    }

    #[test]
    fn each_resizing_type_gives_the_expected_size() {
        use Resizing::{Auto, Fill, FillDown, Fit, Force};
        for (size, resizing, width, height, enlarge, scaled, cut) in [
            ((400, 200), Fit, 100, 100, false, (100, 50), (100, 50)),
            ((400, 200), Fit, 100, 0, false, (100, 50), (100, 50)),
            ((400, 200), Fit, 0, 100, false, (200, 100), (200, 100)),
            ((400, 200), Fit, 0, 0, false, (400, 200), (400, 200)),
            ((40, 20), Fit, 100, 100, false, (40, 20), (40, 20)),
            ((40, 20), Fit, 100, 100, true, (100, 50), (100, 50)),
            ((400, 200), Fill, 100, 100, false, (200, 100), (100, 100)),
            ((40, 20), Fill, 100, 100, false, (40, 20), (40, 20)),
            ((40, 20), Fill, 100, 100, true, (200, 100), (100, 100)),
            ((400, 200), Fill, 100, 0, false, (100, 50), (100, 50)),
            ((40, 20), FillDown, 100, 100, false, (40, 20), (20, 20)),
            ((400, 200), FillDown, 100, 100, false, (200, 100), (100, 100)),
            ((400, 200), Force, 100, 100, false, (100, 100), (100, 100)),
            ((400, 200), Force, 100, 0, false, (100, 200), (100, 200)),
            ((400, 200), Auto, 200, 100, false, (200, 100), (200, 100)),
            ((400, 200), Auto, 100, 60, false, (120, 60), (100, 60)),
            ((400, 200), Auto, 60, 100, false, (60, 30), (60, 30)),
            ((10_000, 1), Fit, 10, 10, false, (10, 1), (10, 1)),
        ] {
            assert_eq!(
                sizes(size, resizing, width, height, enlarge),
                (scaled, cut),
                "{size:?} {resizing:?} {width}x{height} {enlarge}"
            );
        }
    }

    #[test]
    fn dpr_zoom_and_minima_multiply() {
        let fit = |set: fn(&mut Options)| {
            plan((400, 200), |options| {
                options.width = 50;
                set(options);
            })
        };
        assert_eq!(fit(|options| options.dpr = 2.0).scaled, (100, 50));
        assert_eq!(fit(|options| options.zoom = (2.0, 2.0)).scaled, (100, 50));
        assert_eq!(fit(|options| options.min_height = 100).scaled, (200, 100));
        let limited = fit(|options| options.dpr = 10.0);
        assert_eq!((limited.scaled, limited.dpr), ((400, 200), 8.0));
        assert_eq!(
            fit(|options| (options.dpr, options.padding) = (2.0, [1, 2, 3, 4])).padding,
            [2, 4, 6, 8]
        );
    }

    #[test]
    fn max_result_dimension_scales_the_whole_result() {
        let limited = |max, set: fn(&mut Options)| {
            plan((400, 200), |options| {
                options.max_result_dimension = Some(max);
                set(options);
            })
        };
        assert_eq!(limited(400, |_| ()).result(), (400, 200));
        assert_eq!(limited(100, |_| ()).result(), (100, 50));
        let fill = |options: &mut Options| (options.resizing, options.width, options.height) = (Resizing::Fill, 100, 200);
        assert_eq!((limited(50, fill).scaled, limited(50, fill).result()), ((100, 50), (25, 50)));
        let padded = limited(100, |options| options.padding = [0, 100, 0, 300]);
        assert_eq!((padded.scaled, padded.padding), ((50, 25), [0, 12, 0, 38]));
        for max in 1..300 {
            let all = limited(max, |options| {
                (options.width, options.height, options.extend) = (333, 277, Some(Gravity::default()));
                options.padding = [7, 13, 5, 3];
            });
            let (width, height) = all.result();
            // As in imgproxy, the image and its padding are rounded separately.
            assert!(width.max(height) <= u64::from(max) + 1, "{max}: {width}x{height}");
        }
    }

    #[test]
    fn canvases_are_extended() {
        let extended = plan((40, 20), |options| {
            (options.width, options.height, options.extend) = (100, 50, Some(Gravity::default()));
        });
        assert_eq!((extended.scaled, extended.result()), ((40, 20), (100, 50)));
        let ratio = plan((40, 20), |options| {
            (options.width, options.height, options.extend_ratio) = (100, 100, Some(Gravity::default()));
        });
        assert_eq!(ratio.result(), (40, 40));
    }

    #[test]
    fn crop_sizes_are_pixels_or_fractions() {
        let crop = |width, height| {
            plan((400, 200), |options| {
                options.crop = Some(Crop {
                    width,
                    height,
                    gravity: None,
                })
            })
            .crop
        };
        assert_eq!(crop(100.0, 0.0), (100, 200));
        assert_eq!(crop(0.5, 0.25), (200, 50));
        assert_eq!(crop(1000.0, 1.0), (400, 1));
    }

    #[test]
    fn position_follows_the_gravity() {
        let at = |anchor, x, y| position((100, 50), (20, 10), Gravity { anchor, x, y }, 1.0);
        assert_eq!(at(Anchor::Center, 0.0, 0.0), (40, 20));
        assert_eq!(at(Anchor::North, 0.0, 5.0), (40, 5));
        assert_eq!(at(Anchor::SouthEast, 3.0, 4.0), (77, 36));
        assert_eq!(at(Anchor::West, 0.1, 0.0), (10, 20));
        assert_eq!(at(Anchor::Focus, 1.0, 0.5), (80, 20));
        assert_eq!(at(Anchor::NorthWest, -50.0, 500.0), (0, 40));
        // An offset that is less than one pixel after scaling is not treated as a fraction.
        let (anchor, inner) = (Anchor::NorthWest, (20, 10));
        let scaled = |x, y| position((100, 50), inner, Gravity { anchor, x, y }, 0.25);
        assert_eq!((scaled(3.0, 40.0), scaled(0.5, -0.5)), ((1, 10), (50, 0)));
        let gravity = Gravity {
            anchor,
            x: -5.0,
            y: 45.0,
        };
        assert_eq!(position_over((100, 50), inner, gravity, 1.0), (-5, 45));
    }
}
