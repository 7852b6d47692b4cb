//! The contents of the regions' buckets, and the faults that are in force.

pub mod s3;

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::{Rc, Weak};

use meridian_sdk::types::StreamId;
use tokio::sync::Notify;

use crate::plan::tiering::{BucketFault, Operation};

/// The S3 port on the clients' host. Each region's bucket has that region's name.
pub const BUCKET_PORT: u16 = 9000;
/// The directory of all objects except the marker that claims a bucket.
pub const STREAMS_DIRECTORY: &str = "streams/";

/// Returns the stream's directory in each bucket.
pub fn stream_directory(stream: StreamId) -> String {
    format!("{STREAMS_DIRECTORY}{:016x}/", stream.0)
}

#[derive(Default)]
pub struct Buckets {
    pub objects: RefCell<s3::Objects>,
    faults: RefCell<Vec<Weak<ActiveFault>>>,
}

/// A fault that ends when it is dropped.
pub struct ActiveFault {
    pub fault: BucketFault,
    pub has_struck: Notify,
    /// The start of the affected paths.
    prefix: String,
    operation: Option<Operation>,
    skipped_requests: u32,
    matched_requests: Cell<u32>,
}

impl Buckets {
    #[must_use]
    pub fn inject(
        &self,
        fault: BucketFault,
        prefix: &str,
        operation: Option<Operation>,
        skipped_requests: u32,
    ) -> Rc<ActiveFault> {
        let (prefix, has_struck, matched_requests) = (prefix.into(), Notify::new(), Cell::new(0));
        let fault =
            Rc::new(ActiveFault { fault, has_struck, prefix, operation, skipped_requests, matched_requests });
        self.faults.borrow_mut().push(Rc::downgrade(&fault));
        fault
    }

    /// Returns the first fault that strikes this request. A crash strikes once.
    pub fn strike(&self, request: &s3::Request) -> Option<Rc<ActiveFault>> {
        let faults = self.faults.borrow();
        let mut matching = faults.iter().filter_map(Weak::upgrade).filter(|active| {
            request.paths.iter().any(|path| path.starts_with(&active.prefix))
                && active.operation.is_none_or(|operation| operation == request.operation)
        });
        let active = matching.find(|active| {
            let earlier = active.matched_requests.replace(active.matched_requests.get() + 1);
            earlier == active.skipped_requests
                || (earlier > active.skipped_requests && !active.fault.is_crash())
        })?;
        active.has_struck.notify_one();
        Some(active)
    }

    /// Returns the paths that contain `text`.
    pub fn paths_with(&self, text: &str) -> BTreeSet<String> {
        self.objects.borrow().keys().filter(|path| path.contains(text)).cloned().collect()
    }
}
