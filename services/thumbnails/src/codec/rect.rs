//! The rectangle of the canvas that one frame of an animation redraws.

/// A rectangle that is not empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rect {
    pub left: u32,
    pub top: u32,
    pub width: u32,
    pub height: u32,
}

impl Rect {
    /// The smallest frame that the formats allow, which is used when nothing changes.
    pub const PIXEL: Rect = Rect::whole((1, 1));

    pub const fn whole((width, height): (u32, u32)) -> Rect {
        Rect {
            left: 0,
            top: 0,
            width,
            height,
        }
    }

    /// Returns the bounding box of the pixels of a canvas whose row-major index satisfies `contains`.
    pub fn enclosing((width, height): (u32, u32), contains: impl Fn(usize) -> bool) -> Option<Rect> {
        let rows = (0..height).filter_map(|top| {
            let is_inside = |x: &u32| contains(top as usize * width as usize + *x as usize);
            let (left, right) = ((0..width).find(is_inside)?, (0..width).rfind(is_inside)?);
            Some(Rect {
                left,
                top,
                width: right - left + 1,
                height: 1,
            })
        });
        rows.reduce(Rect::union)
    }

    pub fn union(self, other: Rect) -> Rect {
        let (left, top) = (self.left.min(other.left), self.top.min(other.top));
        Rect {
            left,
            top,
            width: (self.left + self.width).max(other.left + other.width) - left,
            height: (self.top + self.height).max(other.top + other.height) - top,
        }
    }

    /// Returns the row-major indices of its pixels on a canvas.
    pub fn indices(self, canvas_width: u32) -> impl Iterator<Item = usize> {
        (self.top..self.top + self.height).flat_map(move |y| {
            let start = y as usize * canvas_width as usize + self.left as usize;
            start..start + self.width as usize
        })
    }
}
