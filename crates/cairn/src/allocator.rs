//! The allocator: the system's, or mimalloc in a router with few threads (ADR 23).
#![expect(
    unsafe_code,
    reason = "an allocator has no safe API. Each call is passed on unchanged, to the allocator that owns the memory"
)]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicBool, Ordering};

use mimalloc::MiMalloc;

#[global_allocator]
static ALLOCATOR: Switch = Switch;

/// Never reset. A thread that was given memory of mimalloc thus sees the flag set.
static USES_MIMALLOC: AtomicBool = AtomicBool::new(false);

/// With mimalloc, each busy thread holds about 2.5 MB more.
const THREADS_MAX: usize = 8;

/// Takes all further memory from mimalloc, if that costs little. A process that forks must not call this.
pub fn choose_for_router(io_threads: usize) {
    if io_threads <= THREADS_MAX {
        USES_MIMALLOC.store(true, Ordering::Relaxed);
    }
}

fn is_of_mimalloc(memory: *mut u8) -> bool {
    // SAFETY: the function accepts any address, and doesn't read the memory.
    USES_MIMALLOC.load(Ordering::Relaxed) && unsafe { mimalloc::sys::mi_any_heap_contains(memory.cast()) }
}

struct Switch;

// SAFETY: both allocators keep the contract, and memory only returns to the originating allocator.
unsafe impl GlobalAlloc for Switch {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        match USES_MIMALLOC.load(Ordering::Relaxed) {
            true => unsafe { MiMalloc.alloc(layout) },
            false => unsafe { System.alloc(layout) },
        }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        match USES_MIMALLOC.load(Ordering::Relaxed) {
            true => unsafe { MiMalloc.alloc_zeroed(layout) },
            false => unsafe { System.alloc_zeroed(layout) },
        }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        match is_of_mimalloc(memory) {
            true => unsafe { MiMalloc.dealloc(memory, layout) },
            false => unsafe { System.dealloc(memory, layout) },
        }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, bytes: usize) -> *mut u8 {
        match is_of_mimalloc(memory) {
            true => unsafe { MiMalloc.realloc(memory, layout, bytes) },
            false => unsafe { System.realloc(memory, layout, bytes) },
        }
    }
}
