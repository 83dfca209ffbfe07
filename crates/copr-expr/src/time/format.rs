//! Dates and times as text.

use std::fmt::{self, Write};

use super::{Fields, Time, TimeKind};

pub const MONTH_NAMES: [&str; 12] = [
    "January",
    "February",
    "March",
    "April",
    "May",
    "June",
    "July",
    "August",
    "September",
    "October",
    "November",
    "December",
];
const WEEKDAY_NAMES: [&str; 7] = ["Sunday", "Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday"];

impl Fields {
    /// Formats as `DATE_FORMAT` does, and stops once the text exceeds `limit` bytes. The month must not be zero.
    pub fn format(&self, layout: &str, limit: usize) -> String {
        let mut out = String::new();
        let mut chars = layout.chars();
        while let Some(c) = chars.next().filter(|_| out.len() <= limit) {
            if c != '%' {
                out.push(c);
            } else if let Some(specifier) = chars.next() {
                self.write_specifier(specifier, &mut out)
                    .expect("writing to a string cannot fail");
            }
        }
        out
    }

    fn write_specifier(&self, specifier: char, out: &mut String) -> fmt::Result {
        let hour12 = (self.hour + 11) % 12 + 1;
        let half = if self.hour < 12 { "AM" } else { "PM" };
        match specifier {
            'Y' => write!(out, "{:04}", self.year),
            'y' => write!(out, "{:02}", self.year % 100),
            'M' => out.write_str(MONTH_NAMES[self.month as usize - 1]),
            'b' => out.write_str(&MONTH_NAMES[self.month as usize - 1][..3]),
            'm' => write!(out, "{:02}", self.month),
            'c' => write!(out, "{}", self.month),
            'd' => write!(out, "{:02}", self.day),
            'e' => write!(out, "{}", self.day),
            'D' => write!(out, "{}{}", self.day, ordinal_suffix(self.day)),
            'j' => write!(out, "{:03}", self.day_of_year()),
            'W' => out.write_str(WEEKDAY_NAMES[self.weekday() as usize]),
            'a' => out.write_str(&WEEKDAY_NAMES[self.weekday() as usize][..3]),
            'w' => write!(out, "{}", self.weekday()),
            'U' => write!(out, "{:02}", self.week(0).1),
            'u' => write!(out, "{:02}", self.week(1).1),
            'V' => write!(out, "{:02}", self.week(2).1),
            'v' => write!(out, "{:02}", self.week(3).1),
            // MySQL prints the year before the year 0 as an unsigned number.
            'X' => write!(out, "{:04}", self.week(2).0 as u32),
            'x' => write!(out, "{:04}", self.week(3).0 as u32),
            'H' => write!(out, "{:02}", self.hour),
            'k' => write!(out, "{}", self.hour),
            'h' | 'I' => write!(out, "{hour12:02}"),
            'l' => write!(out, "{hour12}"),
            'p' => out.write_str(half),
            'i' => write!(out, "{:02}", self.minute),
            'S' | 's' => write!(out, "{:02}", self.second),
            'f' => write!(out, "{:06}", self.micro),
            'T' => self.write_clock(0, out),
            'r' => write!(out, "{hour12:02}:{:02}:{:02} {half}", self.minute, self.second),
            other => out.write_char(other),
        }
    }

    pub(super) fn write_clock(&self, fsp: u8, out: &mut dyn Write) -> fmt::Result {
        write!(out, "{:02}:{:02}:{:02}", self.hour, self.minute, self.second)?;
        if fsp > 0 {
            write!(out, ".{:01$}", self.micro / 10i64.pow(6 - u32::from(fsp)), usize::from(fsp))?;
        }
        Ok(())
    }

    fn write(&self, kind: TimeKind, fsp: u8, out: &mut dyn Write) -> fmt::Result {
        write!(out, "{:04}-{:02}-{:02}", self.year, self.month, self.day)?;
        if kind != TimeKind::Date {
            out.write_char(' ')?;
            self.write_clock(fsp, out)?;
        }
        Ok(())
    }
}

fn ordinal_suffix(day: i64) -> &'static str {
    match (day / 10, day % 10) {
        (1, _) => "th",
        (_, 1) => "st",
        (_, 2) => "nd",
        (_, 3) => "rd",
        _ => "th",
    }
}

impl fmt::Display for Fields {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        self.write(TimeKind::DateTime, 0, f)
    }
}

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        self.fields().write(self.kind(), self.fsp(), f)
    }
}

impl fmt::Debug for Time {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
