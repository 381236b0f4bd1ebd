//! Sums of products over GF(2^8), using the fastest instructions that this processor has.
//!
//! This is a separate crate so that development builds can optimise it, since every byte of a large file passes
//! through it. The crate is internal, and `eggs_client_core::code` has its tests.
//!
//! The Reed–Solomon crate's own fast code for x86-64 is compiled for processors from 2013 and later, and
//! crashes on older ones. On aarch64 it runs everywhere (`Cargo.toml`).

use reed_solomon_erasure::galois_8;

/// Fills `sum` with the sum of the cells, each multiplied by its factor. All cells must be as long as `sum`.
pub fn sum_of_products(factors: &[u8], cells: &[&[u8]], sum: &mut [u8]) {
    let done = vectors(factors, cells, sum);
    let rest = &mut sum[done..];
    rest.fill(0);
    for (&factor, cell) in factors.iter().zip(cells) {
        galois_8::mul_slice_xor(factor, &cell[done..], rest);
    }
}

/// Fills as long a prefix of `sum` as possible with vector instructions, and returns its length.
#[cfg(target_arch = "x86_64")]
fn vectors(factors: &[u8], cells: &[&[u8]], sum: &mut [u8]) -> usize {
    if !std::arch::is_x86_feature_detected!("avx2") {
        return 0;
    }
    // SAFETY: the processor has AVX2.
    unsafe { avx2::sum_of_products(factors, cells, sum) }
}

#[cfg(not(target_arch = "x86_64"))]
fn vectors(_factors: &[u8], _cells: &[&[u8]], _sum: &mut [u8]) -> usize {
    0
}

#[cfg(target_arch = "x86_64")]
mod avx2 {
    use std::arch::x86_64::{
        __m256i, _mm256_and_si256, _mm256_loadu_si256, _mm256_set1_epi8, _mm256_setzero_si256,
        _mm256_shuffle_epi8, _mm256_srli_epi64, _mm256_storeu_si256, _mm256_xor_si256,
    };

    use reed_solomon_erasure::galois_8::mul;

    const VECTOR: usize = 32;
    /// Number of vectors of the sum that are kept in registers.
    const VECTORS: usize = 4;
    const STEP: usize = VECTORS * VECTOR;

    /// Computes each product as the product of the byte's lower nibble plus the product of its upper nibble,
    /// using two tables of 16 entries for each factor.
    #[target_feature(enable = "avx2")]
    pub(super) fn sum_of_products(factors: &[u8], cells: &[&[u8]], sum: &mut [u8]) -> usize {
        let table = |factor, shift: u32| {
            load(&std::array::from_fn(|n| mul(factor, u8::try_from(n % 16).unwrap_or_default() << shift)))
        };
        let tables: Vec<[__m256i; 2]> =
            factors.iter().map(|&factor| [table(factor, 0), table(factor, 4)]).collect();
        let lower_half = _mm256_set1_epi8(15);
        let steps = sum.as_chunks_mut::<STEP>().0;
        for (n, step) in steps.iter_mut().enumerate() {
            let mut sums = [_mm256_setzero_si256(); VECTORS];
            for (&[lower, upper], cell) in tables.iter().zip(cells) {
                let cell = cell[n * STEP..][..STEP].as_chunks::<VECTOR>().0;
                for (sum, bytes) in sums.iter_mut().zip(cell) {
                    let bytes = load(bytes);
                    let lower = _mm256_shuffle_epi8(lower, _mm256_and_si256(bytes, lower_half));
                    let shifted = _mm256_srli_epi64::<4>(bytes);
                    let upper = _mm256_shuffle_epi8(upper, _mm256_and_si256(shifted, lower_half));
                    *sum = _mm256_xor_si256(*sum, _mm256_xor_si256(lower, upper));
                }
            }
            for (sum, into) in sums.into_iter().zip(step.as_chunks_mut::<VECTOR>().0) {
                // SAFETY: the store needs no alignment, and `into` is one vector long.
                unsafe { _mm256_storeu_si256(into.as_mut_ptr().cast(), sum) };
            }
        }
        steps.len() * STEP
    }

    #[inline]
    #[target_feature(enable = "avx2")]
    fn load(bytes: &[u8; VECTOR]) -> __m256i {
        // SAFETY: the load needs no alignment, and `bytes` is one vector long.
        unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
    }
}
