//! Subscriptions that receive Arrow record batches (docs/reference/protocol.md#arrow).

use std::pin::Pin;
use std::task::{Context, Poll};

use arrow::array::{AsArray as _, BooleanArray, Int64Array, RecordBatch};
use arrow::compute::{concat_batches, filter_record_batch};
use arrow::datatypes::Int64Type;
use arrow::error::ArrowError;
use arrow::ipc::reader::StreamReader;
use futures_util::{Stream, StreamExt as _};
use serde::de::IgnoredAny;
use streamcast_proto::GreetingFrame;

use super::resuming::SubscriberEvent;
use super::subscription::{SubscribeError, Subscription};
use crate::connection::DataFrame;
use crate::error::ClientError;

const OFFSET_COLUMN: &str = "litelink_offset";

/// The rows of one WebSocket message.
pub(crate) struct ArrowFrame {
    pub(crate) batch: RecordBatch,
    offsets: Int64Array,
}

impl ArrowFrame {
    /// Decodes a message, which is a complete Arrow IPC stream.
    pub(crate) fn parse(frame: DataFrame) -> Result<Self, ClientError> {
        let DataFrame::Binary(bytes) = frame else {
            return Err(ClientError::Protocol("the broker does not support Arrow subscriptions".to_owned()));
        };
        let reader = StreamReader::try_new(&bytes[..], None).map_err(invalid)?;
        let schema = reader.schema();
        let batches = reader.collect::<Result<Vec<_>, _>>().map_err(invalid)?;
        let batch = concat_batches(&schema, &batches).map_err(invalid)?;
        let offsets = batch.column_by_name(OFFSET_COLUMN).and_then(|column| column.as_primitive_opt::<Int64Type>());
        match offsets.filter(|offsets| offsets.iter().flatten().all(|offset| offset >= 0)).cloned() {
            Some(offsets) => Ok(Self { batch, offsets }),
            None => Err(ClientError::Protocol(format!("an Arrow batch has no valid {OFFSET_COLUMN} column"))),
        }
    }

    /// Returns each row's offset, which is `None` on a live-only stream.
    pub(crate) fn offsets(&self) -> impl DoubleEndedIterator<Item = Option<u64>> {
        self.offsets.iter().map(|offset| offset.map(i64::unsigned_abs))
    }

    /// Returns the rows whose offsets pass `keep`, or `None` if there are none.
    pub(super) fn retain(self, keep: impl FnMut(Option<u64>) -> bool) -> Result<Option<RecordBatch>, ClientError> {
        let mask = BooleanArray::from(self.offsets().map(keep).collect::<Vec<_>>());
        let batch = filter_record_batch(&self.batch, &mask).map_err(invalid)?;
        Ok((batch.num_rows() > 0).then_some(batch))
    }
}

pub(crate) fn invalid(error: ArrowError) -> ClientError {
    ClientError::Protocol(format!("invalid Arrow message: {error}"))
}

/// A stream's rows as Arrow record batches, created by
/// [`SubscriptionBuilder::connect_arrow`](crate::SubscriptionBuilder::connect_arrow). It resumes and saves its cursor as
/// a [`Subscription`] does.
///
/// A batch has `litelink_offset` (null on a live-only stream), the stream's columns, and `streamcast_ts` in
/// microseconds since the Unix epoch. The columns change when the stream is migrated.
///
/// # Examples
///
/// ```no_run
/// # async fn example(client: streamcast_client::Client) -> Result<(), streamcast_client::SubscribeError> {
/// let mut trades = client.subscription("trades").columns(&["price"]).connect_arrow().await?;
/// while let Some(batch) = trades.recv().await? {
///     println!("{:?}", batch["price"]);
/// }
/// trades.close().await
/// # }
/// ```
#[derive(Debug)]
pub struct ArrowSubscription(pub(super) Subscription<IgnoredAny>);

impl ArrowSubscription {
    /// Returns the greeting of the most recent connection.
    #[must_use]
    pub fn greeting(&self) -> &GreetingFrame {
        self.0.greeting()
    }

    /// Returns the next batch, which is never empty; otherwise as [`Subscription::recv`]. Cancel-safe.
    ///
    /// # Errors
    /// See [`SubscribeError`].
    pub async fn recv(&mut self) -> Result<Option<RecordBatch>, SubscribeError> {
        self.next().await.transpose()
    }

    /// As [`Subscription::commit`].
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the file cannot be written.
    pub async fn commit(&mut self) -> Result<(), SubscribeError> {
        self.0.commit().await
    }

    /// As [`Subscription::commit_offset`].
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the file cannot be written.
    pub async fn commit_offset(&mut self, offset: u64) -> Result<(), SubscribeError> {
        self.0.commit_offset(offset).await
    }

    /// As [`Subscription::close`].
    ///
    /// # Errors
    /// [`SubscribeError::Cursor`] if the file cannot be written.
    pub async fn close(self) -> Result<(), SubscribeError> {
        self.0.close().await
    }
}

impl Stream for ArrowSubscription {
    type Item = Result<RecordBatch, SubscribeError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let subscription = &mut self.get_mut().0;
        subscription.begin_receive(cx)?;
        subscription.poll_data(cx, |event| match event {
            SubscriberEvent::Batch(batch) => Some(Ok(batch)),
            _ => None,
        })
    }
}
