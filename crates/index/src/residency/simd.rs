//! Loops over the coverage ends of many holders, compiled for AVX2 where available.
#![cfg_attr(
    target_arch = "x86_64",
    expect(
        unsafe_code,
        reason = "functions compiled for AVX2 are only called after checking that the processor supports it"
    )
)]

/// Appends to `out` how many of the first `common` keys each holder has. `ends` are the ends of the holders' coverages.
#[inline]
pub(super) fn begin(ends: &[u32], common: u32, out: &mut Vec<u32>) {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports AVX2.
        return unsafe { avx2::begin(ends, common, out) };
    }
    portable::begin(ends, common, out);
}

/// Applies [`step`] to adjacent holders. Returns true if any holder has all `common` keys.
#[inline]
pub(super) fn deepen(ends: &[u32], base: u32, common: u32, depths: &mut [u32]) -> bool {
    #[cfg(target_arch = "x86_64")]
    if std::arch::is_x86_feature_detected!("avx2") {
        // SAFETY: the processor supports AVX2.
        return unsafe { avx2::deepen(ends, base, common, depths) };
    }
    portable::deepen(ends, base, common, depths)
}

/// If a holder has all blocks down to depth `base`, adds the holder's part of the next `common` blocks. `held` counts
/// the holder's leading blocks in the segment. Returns true if all `common` blocks were added.
///
/// Branch-free, because the condition is hard to predict for segments with many holders.
#[inline(always)]
pub(super) fn step(depth: &mut u32, held: u32, base: u32, common: u32) -> bool {
    let more = if *depth == base { min_blocks(held, common) } else { 0 };
    *depth += more;
    more == common
}

/// The smaller of two block counts.
///
/// Signed, because more processors have a SIMD instruction for a signed minimum. Both are far below 2^31.
#[inline(always)]
fn min_blocks(a: u32, b: u32) -> u32 {
    (a as i32).min(b as i32) as u32
}

/// Portable implementation.
mod portable {
    #[inline(always)]
    pub(super) fn begin(ends: &[u32], common: u32, out: &mut Vec<u32>) {
        out.extend(ends.iter().map(|&end| super::min_blocks(end, common)));
    }

    #[inline(always)]
    pub(super) fn deepen(ends: &[u32], base: u32, common: u32, depths: &mut [u32]) -> bool {
        let mut all = 0;
        for (depth, &end) in depths.iter_mut().zip(ends) {
            all |= u32::from(super::step(depth, end, base, common));
        }
        all != 0
    }
}

/// The same implementation, compiled for AVX2: eight holders per instruction.
#[cfg(target_arch = "x86_64")]
mod avx2 {
    #[target_feature(enable = "avx2")]
    pub(super) fn begin(ends: &[u32], common: u32, out: &mut Vec<u32>) {
        super::portable::begin(ends, common, out);
    }

    #[target_feature(enable = "avx2")]
    pub(super) fn deepen(ends: &[u32], base: u32, common: u32, depths: &mut [u32]) -> bool {
        super::portable::deepen(ends, base, common, depths)
    }
}
