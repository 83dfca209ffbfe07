//! Parses the arguments of one URL option.

use super::options::{Anchor, Gravity};
use super::{UrlError, decode_base64};

/// The largest size or offset. Results have their own, lower limit.
const DIMENSION_MAX: u32 = i32::MAX as u32;
/// Stronger blurs look the same and take longer.
const SIGMA_MAX: f64 = 1000.0;

/// Parses a boolean as imgproxy does.
pub fn parse_bool(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

pub fn anchor(name: &str) -> Option<Anchor> {
    Some(match name {
        "ce" => Anchor::Center,
        "no" => Anchor::North,
        "so" => Anchor::South,
        "ea" => Anchor::East,
        "we" => Anchor::West,
        "noea" => Anchor::NorthEast,
        "nowe" => Anchor::NorthWest,
        "soea" => Anchor::SouthEast,
        "sowe" => Anchor::SouthWest,
        "sm" => Anchor::Smart,
        "fp" => Anchor::Focus,
        _ => return None,
    })
}

pub fn color(digits: &str) -> Option<[u8; 3]> {
    let long: String = match digits.len() {
        3 => digits.chars().flat_map(|digit| [digit, digit]).collect(),
        _ => digits.to_owned(),
    };
    hex::decode(long).ok()?.try_into().ok()
}

/// The arguments of one option. An empty argument counts as missing.
#[derive(Clone, Copy)]
pub struct Args<'a> {
    pub name: &'a str,
    pub args: &'a [&'a str],
}

impl<'a> Args<'a> {
    pub fn invalid(&self) -> UrlError {
        UrlError::Arguments {
            name: self.name.to_owned(),
            args: self.args.join(":"),
        }
    }

    pub fn check(&self, holds: bool) -> Result<(), UrlError> {
        if holds { Ok(()) } else { Err(self.invalid()) }
    }

    pub fn at_most(&self, count: usize) -> Result<(), UrlError> {
        self.check(self.args.len() <= count)
    }

    pub fn skip(self, count: usize) -> Args<'a> {
        Args {
            name: self.name,
            args: self.args.get(count..).unwrap_or_default(),
        }
    }

    pub fn get(&self, number: usize) -> Option<&'a str> {
        self.args.get(number).copied().filter(|arg| !arg.is_empty())
    }

    pub fn one(&self) -> Result<&'a str, UrlError> {
        match self.args {
            [one] => Ok(one),
            _ => Err(self.invalid()),
        }
    }

    pub fn float(&self, number: usize) -> Result<Option<f64>, UrlError> {
        let Some(text) = self.get(number) else { return Ok(None) };
        let value: f64 = text.parse().map_err(|_| self.invalid())?;
        self.check(value.is_finite())?;
        Ok(Some(value.clamp(-f64::from(DIMENSION_MAX), DIMENSION_MAX.into())))
    }

    pub fn only_float(&self) -> Result<f64, UrlError> {
        self.at_most(1)?;
        self.float(0)?.ok_or_else(|| self.invalid())
    }

    pub fn dimension(&self, number: usize) -> Result<Option<u32>, UrlError> {
        let Some(text) = self.get(number) else { return Ok(None) };
        let value: u64 = text.parse().map_err(|_| self.invalid())?;
        Ok(Some(value.min(DIMENSION_MAX.into()) as u32))
    }

    pub fn only_dimension(&self) -> Result<u32, UrlError> {
        self.at_most(1)?;
        self.dimension(0)?.ok_or_else(|| self.invalid())
    }

    /// As in imgproxy, an invalid value is false.
    pub fn bool(&self, number: usize) -> Option<bool> {
        self.get(number).map(|text| parse_bool(text) == Some(true))
    }

    pub fn only_bool(&self) -> Result<bool, UrlError> {
        self.at_most(1)?;
        Ok(self.bool(0) == Some(true))
    }

    /// An integer for which 0 and negative values mean "unlimited".
    pub fn bound(&self) -> Result<Option<u64>, UrlError> {
        let value: i64 = self.one()?.parse().map_err(|_| self.invalid())?;
        Ok((value > 0).then_some(value as u64))
    }

    /// Standard deviation of a filter, in pixels.
    pub fn sigma(&self) -> Result<f64, UrlError> {
        let sigma = self.only_float()?;
        self.check(sigma >= 0.0)?;
        Ok(sigma.min(SIGMA_MAX))
    }

    pub fn quality(&self, number: usize) -> Result<u8, UrlError> {
        let quality: u8 = self
            .get(number)
            .and_then(|text| text.parse().ok())
            .ok_or_else(|| self.invalid())?;
        self.check(quality <= 100)?;
        Ok(quality)
    }

    /// Parses a limit in megapixels.
    pub fn limit(&self) -> Result<f64, UrlError> {
        let limit = self.only_float()?;
        self.check(limit >= 0.0)?;
        Ok(limit)
    }

    /// Omitted offsets keep their `previous` values.
    pub fn gravity(&self, previous: Gravity) -> Result<Gravity, UrlError> {
        self.at_most(3)?;
        let anchor = self.get(0).and_then(anchor).ok_or_else(|| self.invalid())?;
        let (x, y) = (self.float(1)?, self.float(2)?);
        match anchor {
            Anchor::Smart => self.check(x.is_none() && y.is_none())?,
            Anchor::Focus => {
                let within = |value: Option<f64>| value.is_some_and(|value| (0.0..=1.0).contains(&value));
                self.check(within(x) && within(y))?;
            }
            _ => (),
        }
        let previous = if anchor == Anchor::Smart {
            Gravity::default()
        } else {
            previous
        };
        Ok(Gravity {
            anchor,
            x: x.unwrap_or(previous.x),
            y: y.unwrap_or(previous.y),
        })
    }

    /// Parses whether to extend the canvas, and the gravity of the image on it.
    pub fn extend(&self, previous: Option<Gravity>) -> Result<Option<Gravity>, UrlError> {
        let is_on = self.bool(0) == Some(true);
        let previous = previous.unwrap_or_default();
        let gravity = if self.args.len() > 1 {
            self.skip(1).gravity(previous)?
        } else {
            previous
        };
        self.check(!matches!(gravity.anchor, Anchor::Smart))?;
        Ok(is_on.then_some(gravity))
    }

    /// Parses a colour given as `R:G:B` or in hexadecimal. An empty argument means no background.
    pub fn background(&self) -> Result<Option<[u8; 3]>, UrlError> {
        match self.args {
            [""] => Ok(None),
            [hex] => Ok(Some(color(hex).ok_or_else(|| self.invalid())?)),
            [red, green, blue] => {
                let part = |text: &str| text.parse::<u8>().map_err(|_| self.invalid());
                Ok(Some([part(red)?, part(green)?, part(blue)?]))
            }
            _ => Err(self.invalid()),
        }
    }

    /// Parses a file name, which is base64-encoded if the second argument is true.
    pub fn filename(&self) -> Result<Option<String>, UrlError> {
        self.at_most(2)?;
        match self.get(0) {
            Some(name) if self.bool(1) == Some(true) => decode_base64(name).map(Some).ok_or_else(|| self.invalid()),
            name => Ok(name.map(str::to_owned)),
        }
    }
}
