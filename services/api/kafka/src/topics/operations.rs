//! Kafka's `AclOperation` codes.

pub(super) const ACL_FILTER_ANY: i8 = 1;
pub(super) const OPERATION_ALL: i8 = 2;
pub(super) const OPERATION_READ: i8 = 3;
pub(super) const OPERATION_WRITE: i8 = 4;
pub(super) const OPERATION_CREATE: i8 = 5;
pub(super) const OPERATION_DELETE: i8 = 6;
pub(super) const OPERATION_ALTER: i8 = 7;
pub(super) const OPERATION_DESCRIBE: i8 = 8;
pub(super) const OPERATION_DESCRIBE_CONFIGS: i8 = 10;
pub(super) const OPERATION_ALTER_CONFIGS: i8 = 11;
pub(super) const OPERATION_IDEMPOTENT_WRITE: i8 = 12;
