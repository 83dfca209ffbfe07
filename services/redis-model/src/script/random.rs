//! `math.random` and `math.randomseed`. Lua's own use the C library's generator, whose state all scripts would share.

use std::rc::Rc;

use mlua::{Lua, Result};
use rand::TryRng as _;

use super::library::{Call, Library, State};

const OUTPUT_MAX: u64 = i32::MAX as u64;

/// POSIX's `lrand48`, which Redis uses, so that a seed gives the same sequence. It has no state until its first use.
#[derive(Clone, Copy, Default)]
pub struct Generator(Option<u64>);

impl Generator {
    fn seeded(seed: u32) -> Generator {
        Generator(Some(u64::from(seed) << 16 | 0x330e))
    }

    /// Returns a number from 0 up to but not including 1.
    fn next_fraction(&mut self) -> Result<f64> {
        let state = match self.0 {
            Some(state) => state,
            None => rand::rngs::SysRng.try_next_u64().map_err(mlua::Error::runtime)?,
        };
        let state = state.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
        self.0 = Some(state);
        Ok(((state >> 17) % OUTPUT_MAX) as f64 / OUTPUT_MAX as f64)
    }
}

pub fn install(lua: &Lua, state: &Rc<State>) -> Result<()> {
    let math = Library::open(lua, state, "math")?;
    math.add("random", random)?;
    math.add("randomseed", |call| {
        let seed = call.integer(1)? as u32;
        call.state.change(|settings| settings.random = Generator::seeded(seed));
        Ok(())
    })
}

fn random(call: &Call<'_>) -> Result<f64> {
    let mut generator = call.state.settings.get().random;
    let fraction = generator.next_fraction()?;
    call.state.change(|settings| settings.random = generator);
    let (low, high) = match call.args.len() {
        0 => return Ok(fraction),
        1 => (1.0, call.number(1)?.trunc()),
        2 => (call.number(1)?.trunc(), call.number(2)?.trunc()),
        _ => return Err(call.error("wrong number of arguments")),
    };
    if low > high {
        return Err(call.bad_argument(call.args.len(), "interval is empty"));
    }
    Ok((fraction * (high - low + 1.0)).floor() + low)
}
