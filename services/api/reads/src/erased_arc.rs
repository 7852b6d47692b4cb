//! An `Arc` that hides its content from the compiler's `Send` and `Sync` checks, to reduce compile time.
//!
//! rustc proves those traits field by field, and repeats the proof for every future that holds the value. For the
//! gateway's state, these proofs took a third of this crate's compile time. A trait object is checked once, where it is
//! created, and costs one indirect call per access.

use std::borrow::Borrow;
use std::ops::Deref;
use std::sync::Arc;

pub struct ErasedArc<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> ErasedArc<T> {
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Clone for ErasedArc<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> Deref for ErasedArc<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}
