//! Measures the memory that a piece of work needs, for tests that state a limit. Every program that uses this crate
//! gets an allocator that counts, at no cost that matters in a test.
#![allow(unsafe_code)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

thread_local! {
    /// Bytes that this thread holds since the measurement began, and the maximum.
    static HELD: Cell<(i64, i64)> = const { Cell::new((0, 0)) };
}

/// Memory in bytes that a parser may need for an input. The factor covers values of one byte, such as an element of a list,
/// that become a structure.
pub fn memory_for(input: &[u8]) -> usize {
    (1 << 20) + 200 * input.len()
}

/// Runs `work`. Panics if `work` needed more than `limit` bytes at one time.
#[track_caller]
pub fn within<T>(limit: usize, work: impl FnOnce() -> T) -> T {
    HELD.set((0, 0));
    let result = work();
    let (_, most) = HELD.get();
    assert!(most <= limit as i64, "{most} bytes of memory; the limit is {limit}");
    result
}

/// The system allocator with a counter for each thread.
struct Counting;

fn count(bytes: i64) {
    let (held, most) = HELD.get();
    HELD.set((held + bytes, most.max(held + bytes)));
}

// SAFETY: all calls are forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as i64);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, at: *mut u8, layout: Layout) {
        count(-(layout.size() as i64));
        unsafe { System.dealloc(at, layout) }
    }

    unsafe fn realloc(&self, at: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size as i64 - layout.size() as i64);
        unsafe { System.realloc(at, layout, size) }
    }
}
