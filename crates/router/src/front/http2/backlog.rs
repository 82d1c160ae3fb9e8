//! Backpressure for an HTTP/2 connection: bounds the frames that are read while the client doesn't read.
//!
//! Any frame may cause a reset, which h2 keeps in memory until it is written. The backlog counts frames instead of bytes, so that
//! uploads go on while responses saturate the link.

/// Most frames that are read ahead: four for each request that a connection may have. Their resets take about 2 MiB.
pub(super) const FRAMES_MAX: usize = 4_096;
/// Written bytes that earn one more frame. A reset has 13 bytes, so a slow reader drains resets faster than it can cause them. An
/// event with one token is longer than this, and so pays for the client's window update.
pub(super) const BYTES_PER_FRAME: usize = 64;
/// Size of a frame's header, which begins with the length of the payload (RFC 9113, section 4.1).
const HEADER_BYTES: usize = 9;

/// The frames whose replies may still be unwritten.
pub(super) struct Backlog {
    /// The bytes to write until all those frames are paid for.
    owed_bytes: usize,
    header: [u8; HEADER_BYTES],
    /// The unread bytes of the latest frame.
    header_left: usize,
    payload_left: usize,
}

impl Backlog {
    /// For a connection whose first frame follows `preface_bytes`.
    pub(super) fn after(preface_bytes: usize) -> Self {
        Self {
            owed_bytes: 0,
            header: [0; HEADER_BYTES],
            header_left: 0,
            payload_left: preface_bytes,
        }
    }

    /// The most bytes that can't have too many frames.
    pub(super) fn readable_bytes(&self) -> usize {
        let frames = FRAMES_MAX.saturating_sub(self.owed_bytes.div_ceil(BYTES_PER_FRAME));
        self.header_left + self.payload_left + frames * HEADER_BYTES
    }

    pub(super) fn count_read(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = self.payload_left.min(bytes.len());
            self.payload_left -= skipped;
            bytes = &bytes[skipped..];
            if bytes.is_empty() {
                return;
            }
            if self.header_left == 0 {
                self.header_left = HEADER_BYTES;
                self.owed_bytes += BYTES_PER_FRAME;
            }
            let (part, rest) = bytes.split_at(self.header_left.min(bytes.len()));
            self.header[HEADER_BYTES - self.header_left..][..part.len()].copy_from_slice(part);
            self.header_left -= part.len();
            bytes = rest;
            if self.header_left == 0 {
                let [high, middle, low, ..] = self.header;
                self.payload_left = u32::from_be_bytes([0, high, middle, low]) as usize;
            }
        }
    }

    pub(super) fn count_written(&mut self, bytes: usize) {
        self.owed_bytes = self.owed_bytes.saturating_sub(bytes);
    }

    /// Notes that all replies are written.
    pub(super) fn clear(&mut self) {
        self.owed_bytes = 0;
    }
}
