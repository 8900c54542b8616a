//! Seeded random choices.

use detcd_io::entropy::Entropy;

/// Returns the RNG for one decision in the run of `seed`.
///
/// Each decision has its own RNG, so adding one does not change the others. Some labels end in a NUL byte so that
/// existing seeds keep their meaning.
pub(crate) fn rng_for(seed: u64, label: &str) -> Entropy {
    Entropy::seeded(seed ^ label.bytes().fold(0, |salt, byte| salt << 8 | u64::from(byte)))
}

/// Picks a uniformly random element.
pub(crate) fn pick<T: Copy>(rng: &mut Entropy, choices: &[T]) -> T {
    let last = choices.len() as u64 - 1;
    choices[rng.draw(0, last) as usize]
}

/// Returns true with the given probability per mille.
pub(crate) fn chance(rng: &mut Entropy, per_mille: u64) -> bool {
    rng.draw(1, 1000) <= per_mille
}
