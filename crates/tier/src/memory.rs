//! Memory for values. Large values are stored in equal pages that are reused. Pages don't fragment the heap, and
//! needn't be cleared again.

use std::fmt;
use std::io::{IoSlice, IoSliceMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Size of a page in bytes. Values of real engines are multiples of this size; other values waste half a page on
/// average.
const PAGE: usize = 32 << 10;
/// Largest value that the protocol permits. A reservation of [`Semaphore`] has at most 32 bits.
pub const VALUE_BYTES_MAX: usize = 512 << 20;
/// Maximum number of pages that one system call reads.
const READ_PAGES_MAX: usize = 64;

type Page = Box<[u8]>;

/// The memory of all values: stored, being received, and deleted but still being sent.
pub struct Memory {
    /// Total size in bytes.
    bytes: u64,
    /// A permit for each byte that no value has reserved.
    free: Arc<Semaphore>,
    free_pages: Mutex<Vec<Page>>,
    /// Bytes that are allocated, including free pages.
    allocated: AtomicU64,
}

impl Memory {
    /// Memory of `bytes` in total, allocated on first use.
    pub fn new(bytes: u64) -> Arc<Self> {
        let permits = usize::try_from(bytes).unwrap_or(usize::MAX);
        Arc::new(Self {
            bytes,
            free: Arc::new(Semaphore::new(permits.min(Semaphore::MAX_PERMITS))),
            free_pages: Mutex::default(),
            allocated: AtomicU64::new(0),
        })
    }

    /// The part that stored values may use. The rest is for values that are being received or sent.
    pub fn stored_max(&self) -> u64 {
        self.bytes - self.bytes.div_ceil(8).min(1 << 30)
    }

    /// The largest value that can be received while the stored values use their whole part.
    pub fn value_max(&self) -> usize {
        let rest = self.bytes - self.stored_max();
        usize::try_from(rest).unwrap_or(usize::MAX).min(VALUE_BYTES_MAX)
    }

    /// Bytes that a value occupies.
    pub fn occupied(len: usize) -> u64 {
        let bytes = if len <= PAGE / 2 {
            len
        } else {
            len.next_multiple_of(PAGE)
        };
        bytes as u64
    }

    /// The largest value that occupies at most `bytes`.
    pub fn largest(bytes: u64) -> usize {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        match bytes / PAGE {
            0 => bytes.min(PAGE / 2),
            pages => pages * PAGE,
        }
    }

    /// Memory for a value of `len` bytes, at most [`Memory::value_max`]. Waits while other values that are being
    /// received or sent use all free memory.
    pub async fn reserve(self: &Arc<Self>, len: usize) -> Buffer {
        let bytes = Self::occupied(len);
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let reserved = self.free.clone().acquire_many_owned(permits).await.ok();
        let pages = if len <= PAGE / 2 {
            self.allocate(bytes);
            vec![vec![0; len].into_boxed_slice()]
        } else {
            self.take_pages(len.div_ceil(PAGE))
        };
        Buffer {
            value: Value {
                memory: self.clone(),
                _reserved: reserved,
                pages,
                len,
            },
            filled: 0,
        }
    }

    /// Like [`Memory::reserve`], for a value of any length. `None`: the value is too large, or no memory is free within
    /// `limit`.
    pub async fn reserve_within(self: &Arc<Self>, len: usize, limit: Duration) -> Option<Buffer> {
        if len > self.value_max() {
            return None;
        }
        tokio::time::timeout(limit, self.reserve(len)).await.ok()
    }

    /// Bytes in use by values.
    #[cfg(test)]
    fn used(&self) -> u64 {
        self.bytes - self.free.available_permits() as u64
    }

    fn take_pages(&self, count: usize) -> Vec<Page> {
        let mut pages = {
            let mut free = self.free_pages.lock();
            let first = free.len().saturating_sub(count);
            free.split_off(first)
        };
        let missing = count - pages.len();
        self.allocate((missing * PAGE) as u64);
        pages.extend((0..missing).map(|_| vec![0; PAGE].into_boxed_slice()));
        pages
    }

    /// Counts newly allocated bytes, and gives free pages back if there are too many for the values that are there now.
    fn allocate(&self, bytes: u64) {
        let allocated = self.allocated.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if let Some(excess) = allocated.checked_sub(self.bytes).filter(|excess| *excess > 0) {
            let mut free = self.free_pages.lock();
            let count = usize::try_from(excess.div_ceil(PAGE as u64)).unwrap_or(usize::MAX);
            let left = free.len().saturating_sub(count);
            let dropped = free.split_off(left);
            drop(free);
            self.allocated
                .fetch_sub((dropped.len() * PAGE) as u64, Ordering::Relaxed);
        }
    }
}

/// A complete value.
pub struct Value {
    memory: Arc<Memory>,
    /// Given back when the value is dropped.
    _reserved: Option<OwnedSemaphorePermit>,
    pages: Vec<Page>,
    len: usize,
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Value({} bytes)", self.len)
    }
}

impl Value {
    /// Length in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// The content, page by page.
    pub fn slices(&self) -> impl Iterator<Item = IoSlice<'_>> {
        let mut left = self.len;
        self.pages.iter().map(move |page| {
            let len = left.min(page.len());
            left -= len;
            IoSlice::new(&page[..len])
        })
    }
}

impl Drop for Value {
    fn drop(&mut self) {
        let pages = std::mem::take(&mut self.pages);
        if self.len <= PAGE / 2 {
            self.memory.allocated.fetch_sub(self.len as u64, Ordering::Relaxed);
        } else {
            self.memory.free_pages.lock().extend(pages);
        }
    }
}

/// Memory for a value that is being received.
pub struct Buffer {
    value: Value,
    filled: usize,
}

impl Buffer {
    /// Number of bytes that are missing.
    pub fn missing(&self) -> usize {
        self.value.len - self.filled
    }

    /// The memory for the next bytes: at most 64 pages.
    pub fn free_slices(&mut self) -> Vec<IoSliceMut<'_>> {
        let (mut offset, mut left) = (self.filled % PAGE, self.missing());
        let pages = self.value.pages.iter_mut().skip(self.filled / PAGE);
        let mut slices = Vec::with_capacity(READ_PAGES_MAX.min(left / PAGE + 2));
        for page in pages.take(READ_PAGES_MAX) {
            let len = left.min(page.len() - offset);
            slices.push(IoSliceMut::new(&mut page[offset..offset + len]));
            (offset, left) = (0, left - len);
        }
        slices
    }

    /// Says that the next `count` bytes were written into the free slices.
    pub fn advance(&mut self, count: usize) {
        self.filled = (self.filled + count).min(self.value.len);
    }

    /// Copies as many bytes as are missing from `bytes`, and returns the count.
    pub fn copy(&mut self, bytes: &[u8]) -> usize {
        let mut copied = 0;
        while copied < bytes.len() && self.missing() > 0 {
            let offset = self.filled % PAGE;
            let page = &mut self.value.pages[self.filled / PAGE];
            let len = (page.len() - offset)
                .min(bytes.len() - copied)
                .min(self.value.len - self.filled);
            page[offset..offset + len].copy_from_slice(&bytes[copied..copied + len]);
            copied += len;
            self.filled += len;
        }
        copied
    }

    /// The value, once no byte is missing.
    pub fn finish(self) -> Option<Value> {
        (self.missing() == 0).then_some(self.value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(value: &Value) -> Vec<u8> {
        value.slices().flat_map(|slice| slice.to_vec()).collect()
    }

    #[tokio::test]
    async fn values_of_all_lengths_are_kept_exactly() {
        let memory = Memory::new(16 << 20);
        for len in [0, 1, PAGE / 2, PAGE / 2 + 1, PAGE - 1, PAGE, PAGE + 1, 65 * PAGE + 7] {
            let bytes: Vec<u8> = (0..len).map(|i| (i * 31 + len) as u8).collect();
            for step in [7, 4_096, PAGE, 1 << 20] {
                let mut buffer = memory.reserve(len).await;
                for (i, part) in bytes.chunks(step).enumerate() {
                    if i % 2 == 0 {
                        assert_eq!(buffer.copy(part), part.len());
                        continue;
                    }
                    let mut rest = part;
                    while !rest.is_empty() {
                        let written = std::io::Read::read_vectored(&mut rest, &mut buffer.free_slices()).unwrap();
                        buffer.advance(written);
                    }
                }
                assert_eq!(buffer.copy(b"more"), 0);
                let value = buffer.finish().unwrap();
                assert_eq!(content(&value), bytes);
            }
        }
        assert_eq!(memory.used(), 0);
    }

    #[tokio::test]
    async fn memory_is_bounded_and_reused() {
        let memory = Memory::new(1 << 20);
        let mut values = Vec::new();
        for _ in 0..32 {
            let mut buffer = memory.reserve(PAGE).await;
            buffer.advance(PAGE);
            values.push(buffer.finish().unwrap());
        }
        let waiting = memory.reserve_within(PAGE, Duration::from_millis(20));
        assert!(waiting.await.is_none(), "more memory than configured");
        values.clear();
        // Small values use the memory of large values.
        let mut small = Vec::new();
        for _ in 0..1_000 {
            small.push(memory.reserve(1_000).await);
        }
        assert!(memory.allocated.load(Ordering::Relaxed) <= 1 << 20);
        drop(small);
        drop(memory.reserve(PAGE * 20).await);
        assert_eq!(memory.used(), 0);
        assert!(memory.allocated.load(Ordering::Relaxed) <= 1 << 20);
    }

    #[tokio::test]
    async fn incomplete_value_is_none() {
        let memory = Memory::new(1 << 20);
        let mut buffer = memory.reserve(10).await;
        assert_eq!(buffer.copy(b"123456789"), 9);
        assert!(buffer.finish().is_none());
    }
}
