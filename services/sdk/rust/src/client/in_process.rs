//! Connects a client to the fake bus (the in-memory test server) within the process, without a network.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::sync::Arc;
use std::task::{Context, Poll};

use hyper_util::rt::TokioIo;
use tokio::io::DuplexStream;
use tonic::codegen::Service;
use tonic::codegen::http::Uri;

/// Creates an in-memory stream for each connection, ignoring the URI.
#[derive(Clone)]
#[cfg_attr(not(feature = "fake"), allow(dead_code))]
pub(crate) struct InProcessConnector(pub Arc<dyn Fn() -> DuplexStream + Send + Sync>);

impl Service<Uri> for InProcessConnector {
    type Response = TokioIo<DuplexStream>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(Ok(TokioIo::new((self.0)())))
    }
}

#[cfg(feature = "fake")]
impl super::Client {
    /// Creates a client that connects through `connector`.
    pub(crate) fn in_process(connector: InProcessConnector, options: crate::ClientOptions) -> Self {
        // The fake is the only node, so skip discovery.
        let options = crate::ClientOptions { discover: false, ..options };
        let client = Self::connect(vec!["http://fake:1".to_owned()], options).expect("an endpoint");
        client.inner.state.lock().in_process_connector = Some(connector);
        client
    }
}
