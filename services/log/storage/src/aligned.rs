//! Provides a block-aligned buffer, as direct I/O requires.

/// Disk block size. Volume writes and direct I/O are aligned to it.
pub const BLOCK_BYTES: usize = 4096;

/// Rounds `bytes` up to a multiple of the block size.
pub const fn round_up_to_block(bytes: u64) -> u64 {
    bytes.div_ceil(BLOCK_BYTES as u64) * BLOCK_BYTES as u64
}

/// A growable, block-aligned byte buffer. Reuse it where possible, because growing copies the contents.
#[derive(Debug)]
pub struct AlignedBuf {
    allocation: Vec<u8>,
    aligned_start: usize,
    len: usize,
}

impl AlignedBuf {
    /// Creates an empty buffer with space for `capacity` bytes.
    pub fn with_capacity(capacity: usize) -> Self {
        // Allocate one extra block, so that an aligned start always exists without unsafe code.
        let allocation = vec![0u8; capacity + BLOCK_BYTES];
        let aligned_start = allocation.as_ptr().align_offset(BLOCK_BYTES).min(BLOCK_BYTES);
        Self { allocation, aligned_start, len: 0 }
    }

    /// Creates a buffer of `len` zeros.
    pub fn zeroed(len: usize) -> Self {
        let mut buf = Self::with_capacity(len);
        buf.len = len;
        buf
    }

    pub fn len(&self) -> usize {
        self.len
    }

    /// Empties the buffer and keeps its allocation.
    pub fn clear(&mut self) {
        self.len = 0;
    }

    /// Sets the length. Newly exposed bytes keep their previous contents.
    pub fn set_len(&mut self, len: usize) {
        self.ensure_capacity(len);
        self.len = len;
    }

    pub fn extend(&mut self, bytes: &[u8]) {
        let new_len = self.len + bytes.len();
        self.ensure_capacity(new_len);
        self.allocation[self.aligned_start + self.len..self.aligned_start + new_len].copy_from_slice(bytes);
        self.len = new_len;
    }

    /// Appends zeros up to the next block boundary.
    pub fn pad_to_block(&mut self) {
        let padded_len = round_up_to_block(self.len as u64) as usize;
        self.ensure_capacity(padded_len);
        self.allocation[self.aligned_start + self.len..self.aligned_start + padded_len].fill(0);
        self.len = padded_len;
    }

    pub fn bytes(&self) -> &[u8] {
        &self.allocation[self.aligned_start..self.aligned_start + self.len]
    }

    pub fn bytes_mut(&mut self) -> &mut [u8] {
        &mut self.allocation[self.aligned_start..self.aligned_start + self.len]
    }

    fn ensure_capacity(&mut self, len: usize) {
        if self.aligned_start + len > self.allocation.len() {
            let mut larger_buf = Self::with_capacity(len.max(self.allocation.len() * 2));
            larger_buf.extend(self.bytes());
            *self = larger_buf;
        }
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_aligned_when_growing() {
        let mut buf = AlignedBuf::with_capacity(10);
        for i in 0..300u32 {
            buf.extend(&i.to_le_bytes().repeat(100));
            assert_eq!(buf.bytes().as_ptr().align_offset(BLOCK_BYTES), 0);
        }
        buf.pad_to_block();
        assert_eq!(buf.len() % BLOCK_BYTES, 0);
        assert_eq!(buf.bytes()[400..404], 1u32.to_le_bytes());
        assert!(buf.bytes()[300 * 400..].iter().all(|byte| *byte == 0));
    }
}
