//! A statement with its parameters, and its result as far as it has been read.

use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::buffer::Buffer;
use arrow::datatypes::Fields;
use arrow::ipc::reader::StreamDecoder;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use futures_util::stream::BoxStream;
use pgwire::messages::PgWireBackendMessage;
use pgwire::messages::data::{FieldDescription, RowDescription};
use serde_json::Value;
use streamcast_api::{SqlError, SqlRequest, SqlSession};
use streamcast_query::postgres::PgType;
use tokio::time::Instant;

use crate::command::Command;
use crate::error::{INTERNAL_ERROR, LIMIT_EXCEEDED, PROTOCOL_VIOLATION, PgError, Result};
use crate::values::{ValueEncoder, value_encoder};

/// The format codes of a `Bind`: none for text, one for all values, or one for each.
#[derive(Debug, Clone, Default)]
pub(crate) struct Formats(Vec<i16>);

impl Formats {
    pub(crate) fn new(codes: Vec<i16>) -> Self {
        Self(codes)
    }

    pub(crate) fn all_binary() -> Self {
        Self(vec![1])
    }

    /// Returns these formats if any is binary, and otherwise `other`.
    pub(crate) fn or(&self, other: &Self) -> Self {
        if self.0.contains(&1) { self } else { other }.clone()
    }

    pub(crate) fn is_binary(&self, index: usize) -> bool {
        self.0.get(if self.0.len() == 1 { 0 } else { index }) == Some(&1)
    }

    pub(crate) fn describe(&self, columns: &Fields) -> Result<PgWireBackendMessage> {
        if self.0.len() > 1 && self.0.len() != columns.len() {
            return Err(PgError::new(PROTOCOL_VIOLATION, "the number of result formats is not that of the columns"));
        }
        let fields = columns.iter().enumerate().map(|(index, column)| {
            let data_type = PgType::of(column.data_type());
            let (name, modifier) = (column.name().replace('\0', " "), PgType::modifier(column.data_type()));
            FieldDescription::new(
                name,
                0,
                0,
                data_type.oid(),
                data_type.length(),
                modifier,
                self.is_binary(index).into(),
            )
        });
        Ok(PgWireBackendMessage::RowDescription(RowDescription::new(fields.collect())))
    }

    pub(crate) fn encoders<'a>(&self, batch: &'a RecordBatch) -> Result<Vec<ValueEncoder<'a>>> {
        let columns = batch.schema_ref().fields().iter().zip(batch.columns()).enumerate();
        columns.map(|(index, (field, array))| Ok(value_encoder(field, array, self.is_binary(index))?)).collect()
    }
}

pub(crate) struct Portal {
    pub(crate) command: Command,
    pub(crate) parameters: Vec<Value>,
    pub(crate) formats: Formats,
    /// The types of the columns, if the client has learnt them from the statement.
    pub(crate) promised_columns: Option<Vec<PgType>>,
    /// `None` until the query has been started.
    pub(crate) rows: Option<Rows>,
    /// Whether the portal outlasts its transaction.
    pub(crate) is_held: bool,
    /// The last time at which the client was allowed to run the query.
    pub(crate) checked_at: Instant,
}

impl Portal {
    pub(crate) fn new(command: Command, parameters: Vec<Value>, formats: Formats) -> Self {
        Self {
            command,
            parameters,
            formats,
            promised_columns: None,
            rows: None,
            is_held: false,
            checked_at: Instant::now(),
        }
    }
}

/// The unread rows of a result. Dropping them cancels the query.
pub(crate) struct Rows {
    pub(crate) columns: Fields,
    /// `None` after the last chunk.
    chunks: Option<BoxStream<'static, Result<Bytes, SqlError>>>,
    decoder: StreamDecoder,
    undecoded: Buffer,
    unread: Option<RecordBatch>,
}

impl Rows {
    pub(crate) fn from_batch(batch: RecordBatch) -> Self {
        Self { columns: batch.schema().fields().clone(), unread: Some(batch), ..Self::new(None) }
    }

    fn new(chunks: Option<BoxStream<'static, Result<Bytes, SqlError>>>) -> Self {
        Self {
            columns: Fields::empty(),
            chunks,
            decoder: StreamDecoder::new(),
            undecoded: Buffer::default(),
            unread: None,
        }
    }

    /// Starts a query, and waits for its first rows.
    pub(crate) async fn start(client: Arc<SqlSession>, request: SqlRequest) -> Result<Self> {
        let request = SqlRequest { format: Some("arrow".to_owned()), ..request };
        let mut rows = Self::new(Some(client.query(&request).await?));
        rows.unread = rows.next(None).await?;
        let schema = rows.decoder.schema().ok_or_else(|| PgError::new(INTERNAL_ERROR, "a result has no schema"))?;
        if i16::try_from(schema.fields().len()).is_err() {
            return Err(PgError::new(LIMIT_EXCEEDED, "the result has too many columns"));
        }
        rows.columns = schema.fields().clone();
        Ok(rows)
    }

    /// Returns the next rows, at most `max_rows` of them.
    pub(crate) async fn next(&mut self, max_rows: Option<u64>) -> Result<Option<RecordBatch>> {
        let batch = loop {
            if let Some(batch) = self.unread.take() {
                break batch;
            }
            if self.undecoded.is_empty() {
                let Some(chunks) = &mut self.chunks else { return Ok(None) };
                match chunks.try_next().await? {
                    Some(chunk) => self.undecoded = chunk.into(),
                    None => {
                        self.chunks = None;
                        self.decoder.finish()?;
                    }
                }
            } else {
                self.unread = self.decoder.decode(&mut self.undecoded)?;
            }
        };
        let count = max_rows.map_or(batch.num_rows(), |max| batch.num_rows().min(max as usize));
        self.unread = (count < batch.num_rows()).then(|| batch.slice(count, batch.num_rows() - count));
        Ok(Some(batch.slice(0, count)))
    }
}
