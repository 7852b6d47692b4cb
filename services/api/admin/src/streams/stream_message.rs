//! Converts a catalog row to the API's `Stream` message.

use meridian_metadata::catalog::StreamRow;
use meridian_wire::v1;

pub(crate) fn message(tenant: &str, row: &StreamRow) -> v1::Stream {
    v1::Stream {
        id: row.id.0,
        name: Some(v1::StreamRef { tenant: tenant.to_owned(), stream: row.name.to_string() }),
        settings: Some((&row.settings).into()),
        created_at_ms: row.created_at.0,
        version: row.version,
    }
}
