//! Estimates the time and memory needed to render an SVG, before rendering starts.
//!
//! A 1 KB file can take hours (stacked filters, nested patterns) or exhaust memory (nested layers, tiles larger than the image).
//! The estimate walks the tree as the renderer does, with the same bounding boxes.

use std::collections::HashMap;

use resvg::tiny_skia::{Rect, Transform};
use resvg::usvg::filter::Filter;
use resvg::usvg::filtra_types::Primitive;
use resvg::usvg::{ClipPath, Group, Image, ImageKind, Mask, Node, Paint, Path, Pattern, Tree};

use super::embedded::placeholder_index;

/// The limit on work, which corresponds to about five seconds on one core.
pub const WORK_MAX: u64 = 2 << 30;
/// The limit on memory for layers and images, in addition to the canvas.
pub const BYTES_MAX: u64 = 128 << 20;

/// The fixed cost of a node, excluding its pixels.
const NODE: f64 = 500.0;
/// The renderer's limit on dashes per path.
const DASHES_MAX: f32 = 1e6;
/// The cost of one dash.
const DASH: f64 = 200.0;

/// The limit that a drawing exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitError {
    Work,
    Memory,
}

/// Checks that rendering `tree` at `width` by `height` pixels stays within the work and memory limits. Returns the largest scale
/// at which each placeholder of an embedded image is drawn.
pub fn check(tree: &Tree, transform: Transform, width: u32, height: u32) -> Result<HashMap<u32, f32>, LimitError> {
    let mut cost = Cost::default();
    let (width, height) = (width as f32, height as f32);
    // Layers with filters may be larger than the image, because content outside it can be blurred into it.
    let bounds = Rect::from_xywh(-2.0 * width, -2.0 * height, 5.0 * width, 5.0 * height);
    let canvas = Canvas {
        bounds: bounds.ok_or(LimitError::Memory)?,
        width,
        height,
        held: 0.0,
    };
    cost.children(tree.root(), transform, canvas)?;
    Ok(cost.scales)
}

/// A render target: the image, a layer or a pattern tile.
#[derive(Clone, Copy)]
struct Canvas {
    width: f32,
    height: f32,
    /// Layers with filters are clipped to this rectangle, and others to the canvas.
    bounds: Rect,
    /// The bytes used by this canvas and those below it.
    held: f64,
}

impl Canvas {
    fn pixels(&self) -> f64 {
        f64::from(self.width) * f64::from(self.height)
    }

    fn holding(self, more: f64) -> Result<Canvas, LimitError> {
        let held = self.held + more;
        if held <= BYTES_MAX as f64 {
            Ok(Canvas { held, ..self })
        } else {
            // This also rejects NaN.
            Err(LimitError::Memory)
        }
    }

    /// Returns the width and height of the part of `rect` that is on the canvas.
    fn visible(&self, rect: Option<Rect>) -> (f64, f64) {
        let Some(rect) = rect else {
            return (f64::from(self.width), f64::from(self.height));
        };
        let width = rect.right().min(self.width) - rect.left().max(0.0);
        let height = rect.bottom().min(self.height) - rect.top().max(0.0);
        // A line's box can have zero width, and edges also touch neighbouring pixels.
        (f64::from(width.max(0.0)) + 2.0, f64::from(height.max(0.0)) + 2.0)
    }
}

#[derive(Default)]
struct Cost {
    scales: HashMap<u32, f32>,
    /// Measured in pixel operations, which take a few nanoseconds each.
    work: f64,
}

impl Cost {
    /// Adds work and fails above the limit. This also bounds the walk itself, which takes as long as rendering for nested
    /// patterns.
    fn add(&mut self, work: f64) -> Result<(), LimitError> {
        self.work += work;
        if self.work <= WORK_MAX as f64 {
            Ok(())
        } else {
            Err(LimitError::Work)
        }
    }

    fn children(&mut self, group: &Group, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        for node in group.children() {
            self.add(NODE)?;
            match node {
                Node::Group(group) => self.group(group, transform.pre_concat(group.transform()), canvas)?,
                Node::Path(path) => self.path(path, transform, canvas)?,
                Node::Image(image) => self.image(image, transform, canvas)?,
                Node::Text(text) => self.group(text.flattened(), transform, canvas)?,
            }
        }
        Ok(())
    }

    fn image(&mut self, image: &Image, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        if let ImageKind::SVG(tree) = image.kind() {
            self.add(canvas.pixels() * 2.0)?;
            return self.children(tree.root(), transform, canvas.holding(canvas.pixels() * 4.0)?);
        }
        if let Some(index) = placeholder_index(image.kind()) {
            let (x, y) = transform.get_scale();
            let scale = self.scales.entry(index).or_default();
            *scale = scale.max(x).max(y);
            return Ok(());
        }
        // The renderer decodes the image for each use, and samples it bicubically.
        let pixels = f64::from(image.size().width()) * f64::from(image.size().height());
        canvas.holding(pixels * 7.0)?;
        let (width, height) = canvas.visible(image.bounding_box().transform(transform));
        self.add(pixels * 5.0 + width * height * 30.0)
    }

    fn group(&mut self, group: &Group, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        if !group.should_isolate() {
            return self.children(group, transform, canvas);
        }
        let Some((transform, layer)) = layer(group, transform, canvas) else {
            return Ok(());
        };
        let layer = layer.holding(layer.pixels() * 4.0)?;
        // The layer is cleared, filled and composited.
        self.add(layer.pixels() * 5.0)?;
        self.children(group, transform, layer)?;
        for filter in group.filters() {
            self.filter(filter, transform, layer)?;
        }
        if let Some(clip) = group.clip_path() {
            self.clip(clip, transform, layer)?;
        }
        if let Some(mask) = group.mask() {
            self.mask(mask, transform, layer)?;
        }
        Ok(())
    }

    /// The renderer keeps the result of every primitive until the last one finishes.
    fn filter(&mut self, filter: &Filter, transform: Transform, layer: Canvas) -> Result<(), LimitError> {
        let count = filter.nodes().len() as f64;
        let layer = layer.holding(layer.pixels() * 4.0 * (count + 3.0))?;
        for node in filter.nodes() {
            if let Primitive::Image(root) = &node.primitive {
                self.children(root, transform, layer)?;
            }
            self.add(layer.pixels() * weight(&node.primitive, node.inputs.len(), transform, layer))?;
        }
        Ok(())
    }

    fn clip(&mut self, clip: &ClipPath, transform: Transform, layer: Canvas) -> Result<(), LimitError> {
        let layer = layer.holding(layer.pixels() * 5.0)?;
        self.add(layer.pixels() * 4.0)?;
        self.clip_children(clip.root(), transform.pre_concat(clip.transform()), layer)?;
        match clip.clip_path() {
            Some(clip) => self.clip(clip, transform, layer),
            None => Ok(()),
        }
    }

    /// Inside a clip path, a group needs a layer only if it is itself clipped.
    fn clip_children(&mut self, group: &Group, transform: Transform, layer: Canvas) -> Result<(), LimitError> {
        for node in group.children() {
            self.add(NODE)?;
            match node {
                Node::Group(group) => {
                    let transform = transform.pre_concat(group.transform());
                    let layer = match group.clip_path() {
                        Some(clip) => {
                            let layer = layer.holding(layer.pixels() * 4.0)?;
                            self.add(layer.pixels() * 5.0)?;
                            self.clip(clip, transform, layer)?;
                            layer
                        }
                        None => layer,
                    };
                    self.clip_children(group, transform, layer)?;
                }
                Node::Path(path) => self.path(path, transform, layer)?,
                Node::Text(text) => self.clip_children(text.flattened(), transform, layer)?,
                Node::Image(_) => (),
            }
        }
        Ok(())
    }

    fn mask(&mut self, mask: &Mask, transform: Transform, layer: Canvas) -> Result<(), LimitError> {
        let layer = layer.holding(layer.pixels() * 6.0)?;
        self.add(layer.pixels() * 6.0)?;
        self.children(mask.root(), transform, layer)?;
        match mask.mask() {
            Some(mask) => self.mask(mask, transform, layer),
            None => Ok(()),
        }
    }

    fn path(&mut self, path: &Path, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        let edges = Edges::new(path, transform, canvas);
        if let Some(fill) = path.fill() {
            self.paint(fill.paint(), transform, canvas)?;
            self.scan(
                canvas.visible(path.bounding_box().and_then(|rect| rect.transform(transform))),
                edges,
            )?;
        }
        if let Some(stroke) = path.stroke() {
            self.paint(stroke.paint(), transform, canvas)?;
            let dashes = stroke.dasharray().map_or(0.0, |dashes| {
                let mean = dashes.iter().sum::<f32>() / dashes.len() as f32;
                f64::from((length(path) / mean).min(DASHES_MAX))
            });
            self.add(dashes * DASH)?;
            // A stroke has two sides, plus joins and caps.
            let sides = Edges {
                count: edges.count * 6.0,
                rows: edges.rows * 3.0,
            };
            self.scan(
                canvas.visible(path.stroke_bounding_box().and_then(|rect| rect.transform(transform))),
                sides,
            )?;
        }
        Ok(())
    }

    /// Adds the cost of scan conversion: the pixels, the rows that each edge crosses, and inserting each edge into the active
    /// edge list.
    fn scan(&mut self, (width, height): (f64, f64), edges: Edges) -> Result<(), LimitError> {
        let in_a_row = edges.rows / height;
        self.add(width * height * 1.5 + edges.rows * 10.0 + edges.count * (20.0 + in_a_row * 4.0))
    }

    fn paint(&mut self, paint: &Paint, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        match paint {
            Paint::Pattern(pattern) => self.pattern(pattern, transform, canvas),
            _ => Ok(()),
        }
    }

    /// The renderer draws the whole tile again for each path.
    fn pattern(&mut self, pattern: &Pattern, transform: Transform, canvas: Canvas) -> Result<(), LimitError> {
        let (x, y) = transform.pre_concat(pattern.transform()).get_scale();
        let tile = Canvas {
            width: (pattern.rect().width() * x).round(),
            height: (pattern.rect().height() * y).round(),
            ..canvas
        };
        let tile = tile.holding(tile.pixels() * 4.0)?;
        self.add(tile.pixels() * 2.0)?;
        self.children(pattern.root(), Transform::from_scale(x, y), tile)
    }
}

/// The edges of a path.
#[derive(Clone, Copy)]
struct Edges {
    count: f64,
    /// The total number of pixel rows that the edges cross.
    rows: f64,
}

impl Edges {
    fn new(path: &Path, transform: Transform, canvas: Canvas) -> Edges {
        let row = |x: f32, y: f32| (transform.ky * x + transform.sy * y + transform.ty).clamp(0.0, canvas.height);
        let points = path.data().points();
        let rows = points
            .windows(2)
            .map(|pair| f64::from((row(pair[0].x, pair[0].y) - row(pair[1].x, pair[1].y)).abs()));
        Edges {
            count: path.data().len() as f64,
            rows: rows.sum(),
        }
    }
}

/// Returns the transform and the canvas of a group's layer, or `None` if the layer is out of bounds.
fn layer(group: &Group, mut transform: Transform, canvas: Canvas) -> Option<(Transform, Canvas)> {
    let (mut bounds, mut limit) = (canvas.bounds, Rect::from_xywh(0.0, 0.0, canvas.width, canvas.height)?);
    if !group.filters().is_empty() {
        // The layer is drawn upright, and is rotated and skewed when it is composited.
        let Transform { sx, ky, kx, sy, .. } = transform;
        let (x, y) = (sx.hypot(ky), kx.hypot(sy));
        let upright = Transform::from_row(sx / x, ky / x, kx / y, sy / y, 0.0, 0.0).invert()?;
        (transform, bounds) = (upright.pre_concat(transform), bounds.transform(upright)?);
        limit = bounds;
    }
    let rect = group.layer_bounding_box()?.transform(transform)?;
    let place = rect.to_rect().outset(3.0, 3.0)?.intersect(&limit)?;
    let shift = Transform::from_translate(-place.left(), -place.top());
    let layer = Canvas {
        width: place.width(),
        height: place.height(),
        bounds: bounds.transform(shift)?,
        ..canvas
    };
    Some((shift.pre_concat(transform), layer))
}

/// Returns the cost of a filter primitive per pixel.
fn weight(primitive: &Primitive<Group>, inputs: usize, transform: Transform, layer: Canvas) -> f64 {
    let (x, y) = transform.get_scale();
    match primitive {
        Primitive::Turbulence(turbulence) => 40.0 * f64::from(turbulence.num_octaves.max(1)),
        Primitive::ConvolveMatrix(convolve) => 4.0 * convolve.kernel.len() as f64,
        // Each pixel reads its whole neighbourhood.
        Primitive::Morphology(morphology) => {
            let columns = (morphology.radius_x.abs() * x * 2.0 + 1.0).min(layer.width);
            let rows = (morphology.radius_y.abs() * y * 2.0 + 1.0).min(layer.height);
            2.0 * f64::from(columns) * f64::from(rows)
        }
        Primitive::DiffuseLighting(_) | Primitive::SpecularLighting(_) => 40.0,
        Primitive::GaussianBlur(blur) => blurring(blur.std_dev_x * x, blur.std_dev_y * y),
        Primitive::DropShadow(shadow) => 10.0 + blurring(shadow.std_dev_x * x, shadow.std_dev_y * y),
        _ => 5.0 * (1.0 + inputs.max(2) as f64),
    }
}

/// The renderer computes narrow blurs exactly and approximates wide ones with box blurs.
fn blurring(deviation_x: f32, deviation_y: f32) -> f64 {
    if deviation_x.min(deviation_y) < 2.0 { 130.0 } else { 40.0 }
}

/// Returns an upper bound on the length of a path in its own units, based on its control points.
fn length(path: &Path) -> f32 {
    let points = path.data().points();
    points.windows(2).map(|pair| pair[0].distance(pair[1])).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cost(inner: &str, side: u32) -> Result<(), LimitError> {
        let svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' xmlns:xlink='http://www.w3.org/1999/xlink' width='100' height='100'>{inner}</svg>"
        );
        let tree = Tree::from_str(&svg, &Default::default(), &Default::default()).expect("valid");
        let scale = side as f32 / 100.0;
        check(&tree, Transform::from_scale(scale, scale), side, side).map(drop)
    }

    /// Most of these files have only a few hundred bytes to a few kilobytes.
    #[test]
    fn excessive_work_or_memory_is_rejected() {
        let filter = |primitive: &str, count: usize| {
            format!(
                "<filter id='f'>{}</filter><rect width='100' height='100' filter='url(#f)'/>",
                primitive.repeat(count)
            )
        };
        let nested = |attribute: &str, depth: usize| {
            let open = format!("<g {attribute}>").repeat(depth);
            format!(
                "{open}<rect x='-300' y='-300' width='900' height='900'/>{}",
                "</g>".repeat(depth)
            )
        };
        let mut patterns = String::new();
        // `reach` rejects deeper nesting before this check runs.
        for level in 0..18 {
            let part = format!("<rect width='9' height='9' fill='url(#p{})'/>", level + 1).repeat(2);
            patterns += &format!("<pattern id='p{level}' width='9' height='9' patternUnits='userSpaceOnUse'>{part}</pattern>");
        }
        patterns += "<pattern id='p18' width='9' height='9' patternUnits='userSpaceOnUse'><rect width='5' height='5'/></pattern>\
                     <rect width='9' height='9' fill='url(#p0)'/>";
        let tile = "<pattern id='t' width='60000' height='60000' patternUnits='userSpaceOnUse'><rect width='60000' height='60000'/></pattern>\
                    <rect width='9' height='9' fill='url(#t)'/>";
        let crossing: String = (0..60_000u32)
            .map(|number| number.wrapping_mul(2_654_435_761))
            .map(|number| format!("L{} {}", (number >> 8) % 100, (number >> 20) % 100))
            .collect();
        let crossing = format!("<path d='M0 0{crossing}'/>");
        let dashes = "<path d='M0 0L100 100' stroke='#000' stroke-dasharray='0.000001'/>".repeat(30);
        for (name, inner, side, expected) in [
            (
                "octaves",
                filter("<feTurbulence baseFrequency='0.1' numOctaves='5000'/>", 1),
                100,
                LimitError::Work,
            ),
            (
                "noise over noise",
                filter("<feTurbulence baseFrequency='0.1' numOctaves='10'/>", 20),
                600,
                LimitError::Work,
            ),
            (
                "wide dilation",
                filter("<feMorphology operator='dilate' radius='90'/>", 1),
                600,
                LimitError::Work,
            ),
            ("many results", filter("<feFlood/>", 40), 1500, LimitError::Memory),
            ("layers within layers", nested("opacity='0.5'", 100), 1000, LimitError::Memory),
            (
                "layers one after the other",
                nested("opacity='0.5'", 1).repeat(3000),
                400,
                LimitError::Work,
            ),
            ("patterns of patterns", patterns, 1000, LimitError::Work),
            ("a tile larger than memory", tile.into(), 100, LimitError::Memory),
            ("lines across lines", crossing, 1000, LimitError::Work),
            ("dashes", dashes, 100, LimitError::Work),
        ] {
            assert_eq!(cost(&inner, side), Err(expected), "{name}");
        }
    }

    /// Models the output of drawing programs: a few thousand paths, blurred shadows, masks and patterns.
    #[test]
    fn typical_drawings_are_within_the_limits() {
        let paths: String = (0..5000)
            .map(|number| {
                format!(
                    "<path d='M{0} 1c3 {0} 5 9 9 9l4 {0}z' fill='#123' stroke='#456'/>",
                    number % 90
                )
            })
            .collect();
        let shadows =
            "<filter id='f'><feGaussianBlur in='SourceAlpha' stdDeviation='2'/><feOffset dx='2' dy='2'/><feMerge><feMergeNode/>\
                       <feMergeNode in='SourceGraphic'/></feMerge></filter>"
                .to_owned()
                + &"<rect x='10' y='10' width='40' height='30' filter='url(#f)'/>".repeat(30);
        let masks = "<mask id='m'><rect width='80' height='80' fill='#fff'/></mask><clipPath id='c'><circle cx='50' cy='50' r='40'/></clipPath>\
                     <pattern id='p' width='10' height='10' patternUnits='userSpaceOnUse'><circle cx='5' cy='5' r='3'/></pattern>"
            .to_owned()
            + &"<g mask='url(#m)' clip-path='url(#c)' opacity='0.7'><rect width='100' height='100' fill='url(#p)'/></g>".repeat(10);
        let coast: String = (0..100_000u32)
            .map(|number| {
                format!(
                    "L{} {}",
                    number / 1000,
                    (number % 1000) as f32 / 10.0 + (number % 7) as f32 / 50.0
                )
            })
            .collect();
        let coast = format!("<path d='M0 0{coast}' stroke='#456'/>");
        for (name, inner) in [("paths", paths), ("coast", coast), ("shadows", shadows), ("masks", masks)] {
            assert_eq!(cost(&inner, 1000), Ok(()), "{name}");
        }
    }
}
