//! Removes a border of uniform colour.

use crate::picture::{Picture, blend};
use crate::url::options::Trim;

/// Returns the area inside the border, or the whole image if all of it is border.
pub fn trim(picture: Picture, trim: &Trim) -> Picture {
    let (width, height) = (picture.width(), picture.height());
    let color = trim.color.unwrap_or_else(|| flattened(picture.pixel(0, 0)));
    let pixels = picture.pixels().chunks_exact(picture.samples().bytes());
    let flags: Vec<u8> = pixels
        .map(|pixel| deviations(flattened(pixel), color, trim.threshold))
        .collect();
    // As in libvips, a 3x3 median filter ignores specks. The median deviates if five of nine pixels deviate in the same way.
    let differs = |x: u32, y: u32| {
        let around = |at: u32, len: u32| [at.saturating_sub(1), at, (at + 1).min(len - 1)].map(|at| at as usize);
        let window = around(y, height).map(|y| around(x, width).map(|x| flags[y * width as usize + x]));
        let count = |bit: u8| window.as_flattened().iter().filter(|flags| *flags >> bit & 1 == 1).count();
        window != [[0; 3]; 3] && (0..6).any(|bit| count(bit) >= 5)
    };
    let row = |y: &u32| (0..width).any(|x| differs(x, *y));
    let Some(mut top) = (0..height).find(row) else {
        return picture;
    };
    let mut bottom = height - 1 - (0..height).rev().find(row).unwrap_or(height - 1);
    let column = |x: &u32| (top..height - bottom).any(|y| differs(*x, y));
    let mut left = (0..width).find(column).unwrap_or(0);
    let mut right = width - 1 - (0..width).rev().find(column).unwrap_or(width - 1);
    if trim.equal_horizontal {
        left = left.min(right);
        right = left;
    }
    if trim.equal_vertical {
        top = top.min(bottom);
        bottom = top;
    }
    picture.crop(left, top, width - left - right, height - top - bottom)
}

/// The pixel over magenta, which is how imgproxy's `trim` names transparency.
fn flattened(pixel: &[u8]) -> [u8; 3] {
    let alpha = pixel.get(3).map_or(255, |alpha| u32::from(*alpha));
    [0, 1, 2].map(|at| blend(pixel[at].into(), [255, 0, 255][at], alpha))
}

/// Two bits for each channel: whether it is more than `threshold` above `color`, and whether it is that far below.
fn deviations(pixel: [u8; 3], color: [u8; 3], threshold: f64) -> u8 {
    (0..3).fold(0, |flags, at| {
        let difference = f64::from(pixel[at]) - f64::from(color[at]);
        flags << 2 | u8::from(difference > threshold) << 1 | u8::from(-difference > threshold)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed() -> Picture {
        let mut picture = Picture::filled(20, 12, &[250, 250, 250]);
        picture.paste(&Picture::filled(10, 4, &[10, 20, 30]), 3, 5);
        picture
    }

    const TRIM: Trim = Trim {
        threshold: 10.0,
        color: None,
        equal_horizontal: false,
        equal_vertical: false,
    };

    #[test]
    fn borders_are_removed() {
        assert_eq!(trim(framed(), &TRIM), Picture::filled(10, 4, &[10, 20, 30]));
        let equal = Trim {
            equal_horizontal: true,
            equal_vertical: true,
            ..TRIM
        };
        let picture = trim(framed(), &equal);
        assert_eq!((picture.width(), picture.height()), (14, 6));
        let other = Trim {
            color: Some([0, 0, 255]),
            ..TRIM
        };
        assert_eq!(trim(framed(), &other), framed());
        let flat = Picture::filled(5, 5, &[1, 2, 3, 4]);
        assert_eq!(trim(flat.clone(), &TRIM), flat);
    }
}
