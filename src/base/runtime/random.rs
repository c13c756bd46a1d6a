//! Randomness from the operating system, for secrets and for seeding `trued_model::rng::Rng`.

use anyhow::Context as _;
use rand::TryRng as _;
use rand::rngs::SysRng;

const FAILURE: &str = "cannot get random bytes from the operating system";

pub fn secret() -> anyhow::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    SysRng.try_fill_bytes(&mut bytes).context(FAILURE)?;
    Ok(bytes)
}

pub fn seed() -> anyhow::Result<u64> {
    SysRng.try_next_u64().context(FAILURE)
}
