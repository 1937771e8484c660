//! Requests to a bucket take turns. Each has a connection, and all streams come at the same moment: after a start, at a flush, and
//! when the bucket is back.
//!
//! Not `object_store`'s `LimitStore`: there a listing keeps its turn until its end, while its reader may need another, and
//! nothing ends the wait for a silent bucket.

use std::io;
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService, ReqwestConnector,
};
use tokio::sync::Semaphore;

/// Requests to one bucket that are sent and not answered yet, at most.
pub(super) const MAX_REQUESTS: usize = 64;

/// Makes clients whose requests wait for their turn so long at most.
#[derive(Debug)]
pub(super) struct InTurns(pub Duration);

impl HttpConnector for InTurns {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Turns { client, free: Semaphore::new(MAX_REQUESTS), patience: self.0 }))
    }
}

#[derive(Debug)]
struct Turns {
    client: HttpClient,
    free: Semaphore,
    patience: Duration,
}

impl HttpService for Turns {
    fn call<'s: 'f, 'f>(&'s self, request: HttpRequest) -> BoxFuture<'f, Result<HttpResponse, HttpError>> {
        Box::pin(async move {
            let _turn = tokio::time::timeout(self.patience, self.free.acquire()).await.map_err(|_| {
                let why = format!("the {MAX_REQUESTS} requests before this one are not answered");
                // Nothing was sent.
                HttpError::new(HttpErrorKind::Connect, io::Error::new(io::ErrorKind::TimedOut, why))
            })?;
            self.client.execute(request).await
        })
    }
}
