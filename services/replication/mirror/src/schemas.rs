//! Sends schemas over the links between regions, so that a node has each schema before the events that use it, even if
//! its catalog is behind.

use std::sync::Arc;

use meridian_wire::v1;
use v1::link_request::Request as Out;
use v1::link_response::Response as In;

use crate::session::LinkSession;

/// The schema versions that a node knows, from its catalog and from other nodes.
pub trait KnownSchemas: Send + Sync + 'static {
    /// Returns the revision of the newest known schema version. The node also knows all earlier versions. Must be
    /// cheap.
    fn revision(&self) -> u64;

    /// Returns the versions after `revision`, oldest first. Must be cheap if there are none.
    fn updates_after(&self, revision: u64) -> Vec<v1::SchemaUpdate>;

    /// Adds the versions from another node. Blocks until they are on disk.
    fn apply(&self, update: v1::SchemaUpdate);
}

/// Applies an update on the blocking pool.
pub(crate) async fn apply_schema_update(schemas: Arc<dyn KnownSchemas>, update: v1::SchemaUpdate) {
    if update.revision > schemas.revision() {
        let _ = tokio::task::spawn_blocking(move || schemas.apply(update)).await;
    }
}

/// Fetches the versions that the session's peer knows and this node does not. Returns `None` if the connection breaks.
pub(crate) async fn fetch_schemas(mut session: LinkSession, schemas: Arc<dyn KnownSchemas>) -> Option<()> {
    let schema_revision = Some(schemas.revision());
    session.send(Out::Options(v1::LinkOptions { schema_revision, ..v1::LinkOptions::default() }));
    // The peer responds in order, so the reply to this ping follows the last update.
    session.send(Out::Ping(v1::Ping { nonce: 0 }));
    loop {
        match session.responses.message().await.ok()??.response {
            Some(In::Schemas(update)) => apply_schema_update(schemas.clone(), update).await,
            Some(In::Pong(_)) => return Some(()),
            _ => {}
        }
    }
}
