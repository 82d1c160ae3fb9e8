//! Requests huge pages for large tables, which reduces TLB misses on random lookups.
#![expect(
    unsafe_code,
    reason = "madvise is called for borrowed memory and doesn't change its contents"
)]

/// Bytes per huge page on x86-64, and on arm64 with 4 KiB pages.
#[cfg(target_os = "linux")]
const PAGE: usize = 2 << 20;

/// Requests huge pages for the pages that lie completely inside the array. Call this function before the array is first
/// written.
#[cfg(target_os = "linux")]
pub(super) fn advise_huge_pages<T>(array: &[T]) {
    let start = array.as_ptr().cast::<u8>();
    let skip = start.align_offset(PAGE);
    let bytes = size_of_val(array).saturating_sub(skip) / PAGE * PAGE;
    if bytes == 0 {
        return;
    }
    // SAFETY: the range lies within the borrowed array, and this advice neither moves nor changes the contents. The
    // result doesn't matter: without huge pages, lookups are slower but return the same results.
    unsafe { libc::madvise(start.add(skip).cast_mut().cast(), bytes, libc::MADV_HUGEPAGE) };
}

/// Does nothing: other platforms choose page sizes themselves.
#[cfg(not(target_os = "linux"))]
pub(super) fn advise_huge_pages<T>(_array: &[T]) {}
