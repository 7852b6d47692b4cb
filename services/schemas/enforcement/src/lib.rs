//! Checks published batches against a stream's contract.
