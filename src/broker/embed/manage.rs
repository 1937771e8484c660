//! Admin operations on a stream handle.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use streamcast_columnar::IngestOptions;
use streamcast_proto::{ColumnRolesUpdate, RetentionUpdate};
use streamcast_streams::{
    AlterArgs, FileLoad, LocalLoadTarget, MigrateArgs, ServiceError, StreamRef, StreamService, ViewChange, ViewReport,
    lifecycle_error, load_files,
};
use streamcast_table::InputFile;

use super::error::StreamError;
use super::handle::BrokerServices;
use super::stream::StreamHandle;

/// Limits beyond which a stream's oldest rows expire. The default keeps all rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RetentionLimits {
    /// Maximum age of a row.
    pub max_age: Option<Duration>,
    /// Maximum size of the stream's files, in bytes.
    pub max_bytes: Option<u64>,
}

/// The operations of the commands with the same names. They fail with [`StreamError::NotDurable`] on a live-only
/// stream. An operation that has begun continues if its future is dropped.
impl StreamHandle {
    /// Changes the schema, and the sort order unless `sort_by` is `None`. Returns whether anything changed.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the schema is invalid, narrows the type of a column, or lacks one that the key or
    /// the validator uses. It also fails if it drops a recently added column and changes something else.
    pub async fn migrate(&self, schema: serde_json::Value, sort_by: Option<Vec<String>>) -> Result<bool, StreamError> {
        let migrate = move |service: &Arc<StreamService>, stream: StreamRef<'_>| {
            let args = MigrateArgs { stream: stream.name.to_owned(), schema, sort_by, ..MigrateArgs::default() };
            service.migrate(&args, stream.stream_id)
        };
        Ok(self.run(migrate).await?.log.changed)
    }

    /// Replaces the validator, a CEL expression that every new row must satisfy. `None` removes it.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the expression is invalid or uses a column that the schema lacks.
    pub async fn set_validator(&self, expression: Option<&str>) -> Result<(), StreamError> {
        let args = AlterArgs {
            stream: self.name().to_owned(),
            validator: Some(expression.map(str::to_owned)),
            ..AlterArgs::default()
        };
        self.run(move |service, stream| service.alter(&args, stream.stream_id)).await.map(drop)
    }

    /// Changes the key, the event-time column or the unique columns. The stream's clients reconnect.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if a column does not fit its role, or the stream is declared with other roles.
    pub async fn set_roles(&self, roles: ColumnRolesUpdate) -> Result<(), StreamError> {
        let args = AlterArgs { stream: self.name().to_owned(), roles, validator: None };
        self.run(move |service, stream| service.alter(&args, stream.stream_id)).await.map(drop)
    }

    /// Replaces both retention limits.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if a limit is zero or the stream has a history guard.
    pub async fn retain(&self, limits: RetentionLimits) -> Result<(), StreamError> {
        let max_age_us = Some(limits.max_age.map(|age| i64::try_from(age.as_micros()).unwrap_or(i64::MAX)));
        let update = RetentionUpdate { max_age_us, max_bytes: Some(limits.max_bytes), age_by_event_time: None };
        self.run(move |service, stream| service.retain(stream, update, false)).await.map(drop)
    }

    /// Sets whether [`RetentionLimits::max_age`] is measured against event time instead of the broker's timestamps.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the stream has no event-time column, or has a history guard.
    pub async fn set_age_by_event_time(&self, is_set: bool) -> Result<(), StreamError> {
        let update = RetentionUpdate { age_by_event_time: Some(is_set), ..RetentionUpdate::default() };
        self.run(move |service, stream| service.retain(stream, update, false)).await.map(drop)
    }

    /// Publishes all rows to the stream's table, and returns the table's end offset.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the table cannot be written.
    pub async fn flush(&self) -> Result<u64, StreamError> {
        let flushed = self.run(|service, stream| service.flush(stream, false)).await?;
        Ok(flushed.end_offset as u64)
    }

    /// Publishes all rows and makes the stream read-only. Returns its end offset.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the table cannot be written or the stream has a history guard.
    pub async fn retire(&self) -> Result<u64, StreamError> {
        let retired = self.run(|service, stream| service.retire(stream)).await?;
        Ok(retired.end_offset as u64)
    }

    /// Makes a retired stream writable again.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the stream is not retired.
    pub async fn revive(&self) -> Result<(), StreamError> {
        self.run(|service, stream| service.revive(stream)).await.map(drop)
    }

    /// Pauses, resumes or rebuilds a view.
    ///
    /// # Errors
    /// [`StreamError::Operation`] if the stream is not a view.
    pub async fn change_view(&self, change: ViewChange) -> Result<(), StreamError> {
        self.run(move |service, stream| service.change_view(stream, change)).await
    }

    /// Returns the definition and the progress of a view, or `None` for another stream.
    ///
    /// # Errors
    /// Fails if the stream is out of service.
    pub async fn view(&self) -> Result<Option<ViewReport>, StreamError> {
        let served = self.served().await?;
        Ok(served.view.as_ref().map(|view| ViewReport::new(view, Some(&served.shared), &|_| true)))
    }

    /// Loads all rows of a CSV, NDJSON, Parquet or Arrow file, or none, and returns their number. That is 0 if the stream
    /// already has the file. In a stream with an event-time column, the rows are a backfill.
    ///
    /// # Errors
    /// Fails if the file or one of its rows is invalid. The call can be repeated after any error.
    pub async fn ingest(&self, path: impl Into<PathBuf>, options: IngestOptions) -> Result<u64, StreamError> {
        let (name, stream_id, path) = (self.name().to_owned(), self.durable_id()?, path.into());
        let served = self.served().await?;
        if served.retired.is_some() {
            return Err(StreamError::Retired(name));
        }
        let load = move |services: &BrokerServices| {
            let files = &[InputFile::open(&path).map_err(lifecycle_error)?];
            let stream = StreamRef { name: &name, stream_id: Some(&stream_id) };
            let load = FileLoad { stream, files, options: &options, skip_rows: 0, again: false, backfill: None };
            match load_files(&mut LocalLoadTarget::broker(&services.streams), &load, &mut |_| ControlFlow::Continue(()))
            {
                Ok(report) => Ok(report.loaded.rows),
                Err(failure) => Err(match failure.error {
                    Some(error) if error.code.as_deref() == Some("ingest_row_rejected") => {
                        StreamError::Rejected(error.message)
                    }
                    error => error.map_or(StreamError::Stopped, StreamError::from),
                }),
            }
        };
        self.link.run_blocking(load).await
    }

    fn durable_id(&self) -> Result<String, StreamError> {
        self.opened.stream_id.clone().ok_or_else(|| StreamError::NotDurable(self.name().to_owned()))
    }

    async fn run<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&Arc<StreamService>, StreamRef<'_>) -> Result<T, ServiceError> + Send + 'static,
    ) -> Result<T, StreamError> {
        let stream_id = self.durable_id()?;
        let name = self.served().await?.name.clone();
        let run = move |services: &BrokerServices| {
            Ok(operation(&services.streams, StreamRef { name: &name, stream_id: Some(&stream_id) })?)
        };
        self.link.run_blocking(run).await
    }
}
