//! Storage for the keys of all segments, in chunks of a fixed size that are reused immediately.
#![expect(
    unsafe_code,
    reason = "keys are stored in anonymous mappings so that the system can use huge pages; every access goes \
              through `chunk` and `chunk_mut`, which check the chunk against the slabs that exist"
)]

use std::ptr::NonNull;

use cairn_blocks::BlockKey;
use memmap2::{MmapMut, MmapOptions};

use crate::hint::prefetch;

/// Keys per chunk: two cache lines, so a segment wastes less than that at its end.
pub(super) const CHUNK_KEYS: usize = 16;
/// Keys per cache line.
const LINE_KEYS: usize = 8;
/// Chunks per full slab: 2 MiB of keys, which is one huge page on x86-64 and on arm64 with 4 KiB pages.
const SLAB_CHUNKS: usize = (2 << 20) / (CHUNK_KEYS * 8);
/// Keys per full slab.
const SLAB_KEYS: usize = SLAB_CHUNKS * CHUNK_KEYS;
/// Bytes per full slab.
const SLAB_BYTES: usize = SLAB_KEYS * 8;
/// Slabs whose address space is reserved together. Memory is only used when a slab is first written.
const REGION_SLABS: usize = 32;
/// Initial size in chunks of the first slab, which grows.
const FIRST_CHUNKS: usize = 32;

/// Index of a chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChunkId(pub u32);

/// A growing set of chunks.
pub(super) struct Arena {
    /// Slab 0, on the heap. This slab grows up to the size of a huge page, so that small indexes stay small.
    first: Vec<BlockKey>,
    /// Start addresses of the slabs after slab 0.
    bases: Vec<NonNull<BlockKey>>,
    /// The mappings that `bases` point into.
    regions: Vec<MmapMut>,
    /// Number of chunks allocated so far, including the chunks in `free`.
    next: u32,
    free: Vec<ChunkId>,
}

// SAFETY: the pointers refer to mappings that only this arena owns, and shared access only reads.
unsafe impl Send for Arena {}
// SAFETY: as above; writing requires `&mut self`.
unsafe impl Sync for Arena {}

impl Arena {
    pub(super) fn new() -> Self {
        Self {
            first: Vec::new(),
            bases: Vec::new(),
            regions: Vec::new(),
            next: 0,
            free: Vec::new(),
        }
    }

    /// Number of chunks in use.
    pub(super) fn used(&self) -> usize {
        self.next as usize - self.free.len()
    }

    /// Bytes of the mappings in use, in whole slabs.
    pub(super) fn mapped_bytes(&self) -> usize {
        let chunks = (self.next as usize).saturating_sub(SLAB_CHUNKS);
        chunks.div_ceil(SLAB_CHUNKS) * SLAB_BYTES
    }

    /// Total memory in bytes.
    pub(super) fn bytes(&self) -> usize {
        self.first.capacity() * 8 + self.mapped_bytes() + self.free.capacity() * 4 + self.bases.capacity() * 8
    }

    /// Allocates a chunk with unspecified keys.
    pub(super) fn alloc(&mut self) -> ChunkId {
        if let Some(chunk) = self.free.pop() {
            return chunk;
        }
        let chunk = ChunkId(self.next);
        self.next = self
            .next
            .checked_add(1)
            .expect("the memory limit is far below 2^32 chunks");
        let (slab, within) = locate(chunk);
        if slab == 0 {
            if (within + 1) * CHUNK_KEYS > self.first.len() {
                // Grow by a quarter in whole chunks: this copies a small index more often, but wastes little memory.
                let chunks = (self.first.len() / CHUNK_KEYS * 5 / 4).clamp(FIRST_CHUNKS, SLAB_CHUNKS);
                let keys = chunks * CHUNK_KEYS;
                self.first.reserve_exact(keys - self.first.len());
                self.first.resize(keys, BlockKey(0));
            }
        } else if slab > self.bases.len() {
            self.add_slab();
        }
        chunk
    }

    /// Frees a chunk.
    pub(super) fn release(&mut self, chunk: ChunkId) {
        self.free.push(chunk);
    }

    /// The keys of a chunk.
    #[inline]
    pub(super) fn chunk(&self, chunk: ChunkId) -> &[BlockKey] {
        let (slab, within) = locate(chunk);
        let start = within * CHUNK_KEYS;
        if slab == 0 {
            return &self.first[start..start + CHUNK_KEYS];
        }
        let base = self.bases[slab - 1];
        // SAFETY: the slab has SLAB_KEYS initialised keys from `base` on, `within` is below SLAB_CHUNKS, and the
        // mapping lives as long as the arena.
        unsafe { std::slice::from_raw_parts(base.as_ptr().add(start), CHUNK_KEYS) }
    }

    /// Prefetches the keys of a chunk.
    #[inline]
    pub(super) fn prefetch(&self, chunk: ChunkId) {
        for line in self.chunk(chunk).chunks(LINE_KEYS) {
            prefetch(&line[0]);
        }
    }

    /// The keys of a chunk, for writing.
    #[inline]
    pub(super) fn chunk_mut(&mut self, chunk: ChunkId) -> &mut [BlockKey] {
        let (slab, within) = locate(chunk);
        let start = within * CHUNK_KEYS;
        if slab == 0 {
            return &mut self.first[start..start + CHUNK_KEYS];
        }
        let base = self.bases[slab - 1];
        // SAFETY: as in `chunk`; `&mut self` makes this the only access.
        unsafe { std::slice::from_raw_parts_mut(base.as_ptr().add(start), CHUNK_KEYS) }
    }

    /// Adds a slab, and reserves a new region of address space if the last region is full.
    fn add_slab(&mut self) {
        let within = self.bases.len() % REGION_SLABS;
        if within == 0 {
            // One additional slab, so that the first slab can be aligned to a huge page.
            let bytes = (REGION_SLABS + 1) * SLAB_BYTES;
            let region = MmapOptions::new().len(bytes).no_reserve_swap().map_anon();
            let region = region.expect("reserving address space for block keys failed: out of memory");
            #[cfg(target_os = "linux")]
            {
                // The result doesn't matter: without huge pages, lookups are slower but return the same results.
                let _ = region.advise(memmap2::Advice::HugePage);
            }
            self.regions.push(region);
        }
        let region = self
            .regions
            .last_mut()
            .expect("a region is reserved before its first slab");
        let start = region.as_mut_ptr();
        let offset = start.align_offset(SLAB_BYTES) + within * SLAB_BYTES;
        assert!(
            offset + SLAB_BYTES <= region.len(),
            "a region holds REGION_SLABS aligned slabs"
        );
        // SAFETY: the assertion above ensures that the address is inside the mapping.
        let base = unsafe { start.add(offset) };
        self.bases
            .push(NonNull::new(base.cast::<BlockKey>()).expect("mappings are never at address 0"));
    }
}

impl Clone for Arena {
    fn clone(&self) -> Self {
        let mut copy = Self {
            first: self.first.clone(),
            next: self.next,
            free: self.free.clone(),
            ..Self::new()
        };
        for from in &self.bases {
            copy.add_slab();
            let to = copy.bases[copy.bases.len() - 1];
            // SAFETY: both slabs have SLAB_KEYS initialised keys, and only this copy has access to the new slab.
            unsafe { to.as_ptr().copy_from_nonoverlapping(from.as_ptr(), SLAB_KEYS) };
        }
        copy
    }
}

/// Returns the slab of a chunk and the chunk's index in that slab.
#[inline]
fn locate(chunk: ChunkId) -> (usize, usize) {
    (chunk.0 as usize / SLAB_CHUNKS, chunk.0 as usize % SLAB_CHUNKS)
}
