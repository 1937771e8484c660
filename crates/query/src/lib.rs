//! Read-only SQL over streams, on DataFusion.
//!
//! Each stream is one table, made of Parquet files and of rows that are not sealed yet. A [`StreamSource`] provides
//! both, so this crate depends on neither the journal nor the broker. No DataFusion type is part of the API.
//!
//! | Task | Entry points |
//! |---|---|
//! | Run a query | [`QueryEngine`], [`QueryRequest`], [`QueryOutput`] |
//! | Provide streams | [`StreamSource`], [`StreamSnapshot`], [`RowPageReader`] |
//! | Read published tables without a broker | [`PublishedSource`], [`PublishedStream`] |
//! | Evaluate a view incrementally | [`ViewPlan`], [`ViewState`] |
//! | Read rows in offset order | [`StreamSnapshot::into_pages`] |
//!
//! # Invariants
//!
//! - A result is complete or ends with an error. Checksums are verified before rows are decoded.
//! - A query reads only the snapshots of the streams that it names and may read.
//!
//! # Example
//!
//! ```
//! use std::sync::Arc;
//!
//! use futures_util::TryStreamExt as _;
//! use streamcast_query::{OutputFormat, QueryEngine, QueryError, QueryLimits, QueryRequest, StreamSnapshot, StreamSource};
//!
//! struct NoStreams;
//!
//! #[async_trait::async_trait]
//! impl StreamSource for NoStreams {
//!     async fn stream_names(&self) -> Result<Vec<String>, QueryError> {
//!         Ok(Vec::new())
//!     }
//!
//!     async fn snapshot(&self, stream: &str) -> Result<StreamSnapshot, QueryError> {
//!         Err(QueryError::UnknownTable(stream.to_owned()))
//!     }
//! }
//!
//! let engine = QueryEngine::new(QueryLimits::default());
//! let request = QueryRequest::new("SELECT 6 * 7 AS answer", OutputFormat::Csv);
//! let chunks: Vec<_> = streamcast_sys::block_on(async {
//!     engine.execute(Arc::new(NoStreams), request).await?.try_collect().await
//! })??;
//! assert_eq!(chunks.concat(), b"answer\n42\n");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod catalog;
mod engine;
mod error;
mod incremental;
mod message;
mod output;
pub mod postgres;
mod published;
mod replay;
mod sandbox;
mod scan;
mod series;
mod session;
mod source;
mod sql;
mod tables;

pub use engine::{QueryEngine, QueryEngineStats, QueryLimits, QueryOutput, QueryRequest};
pub use error::QueryError;
pub use incremental::{
    ResultRows, ResultStream, SourceRows, SourceStream, ViewPlan, ViewState, WindowBounds, WindowsSeen,
};
pub use output::OutputFormat;
pub use published::{PublishedSource, PublishedStream};
pub use replay::MergedReplay;
pub use source::{LogSnapshot, RowPage, RowPageReader, StreamSnapshot, StreamSource, UnsealedRows};
