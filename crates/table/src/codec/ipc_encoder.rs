//! Encodes rows as an Arrow IPC stream, for HTTP reads that request Arrow.

use std::io::Write;
use std::sync::{Arc, Mutex, PoisonError};

use arrow::error::ArrowError;
use arrow::ipc::writer::StreamWriter;

use super::error::ParquetCodecError;
use super::json::batch_builder::RecordBatchBuilder;
use super::layout::TableLayout;

/// Incrementally encodes canonical JSON rows as an Arrow IPC stream.
pub struct ArrowStreamEncoder {
    rows: RecordBatchBuilder,
    writer: StreamWriter<SharedOutputBuffer>,
    output: SharedOutputBuffer,
}

impl std::fmt::Debug for ArrowStreamEncoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IpcLines").field("rows", &self.rows.len()).finish_non_exhaustive()
    }
}

/// Output buffer shared with Arrow's `StreamWriter`, so that it can be drained between batches.
#[derive(Clone, Default)]
struct SharedOutputBuffer(Arc<Mutex<Vec<u8>>>);

impl SharedOutputBuffer {
    fn take(&self) -> Vec<u8> {
        std::mem::take(&mut *self.0.lock().unwrap_or_else(PoisonError::into_inner))
    }
}

impl Write for SharedOutputBuffer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl ArrowStreamEncoder {
    /// Starts an IPC stream with the layout's Arrow schema.
    ///
    /// # Errors
    /// [`ParquetCodecError::InvalidLayout`] if Arrow cannot serialize the schema.
    pub fn new(layout: &TableLayout) -> Result<Self, ParquetCodecError> {
        let written = SharedOutputBuffer::default();
        let writer = StreamWriter::try_new(written.clone(), layout.arrow()).map_err(layout_error)?;
        Ok(Self { rows: RecordBatchBuilder::new(layout.clone()), writer, output: written })
    }

    /// Buffers one row. `line` is its canonical JSON without a line feed; `ts_us` is its timestamp in microseconds.
    ///
    /// # Errors
    /// [`ParquetCodecError::CorruptRow`] if `line` is not canonical JSON for the layout.
    pub fn push(&mut self, offset: i64, ts_us: i64, line: &[u8]) -> Result<(), ParquetCodecError> {
        self.rows.push(offset, ts_us, line)
    }

    /// Returns the estimated Arrow size in bytes of the rows buffered since the last flush.
    #[must_use]
    pub fn pending_bytes(&self) -> u64 {
        self.rows.bytes()
    }

    /// Encodes the buffered rows as one record batch and returns all stream bytes not yet returned.
    ///
    /// # Errors
    /// If Arrow rejects the batch.
    pub fn flush_batch(&mut self) -> Result<Vec<u8>, ParquetCodecError> {
        if self.rows.len() > 0 {
            let batch = self.rows.finish()?;
            self.writer.write(&batch).map_err(layout_error)?;
        }
        Ok(self.output.take())
    }

    /// Flushes the buffered rows, ends the stream and returns its remaining bytes.
    ///
    /// # Errors
    /// As for [`ArrowStreamEncoder::flush_batch`].
    pub fn finish(mut self) -> Result<Vec<u8>, ParquetCodecError> {
        let mut bytes = self.flush_batch()?;
        self.writer.finish().map_err(layout_error)?;
        bytes.append(&mut self.output.take());
        Ok(bytes)
    }
}

fn layout_error(error: ArrowError) -> ParquetCodecError {
    ParquetCodecError::InvalidLayout(error.to_string())
}

#[cfg(test)]
mod tests {
    use arrow::array::AsArray as _;
    use arrow::datatypes::Int64Type;
    use arrow::ipc::reader::StreamReader;
    use streamcast_proto::Schema;

    use super::*;

    #[test]
    fn output_is_an_ipc_stream_with_the_layout_schema() {
        let schema = Schema::compile_text(r#"{"properties":{"a":{"type":["string","null"]}}}"#, true).expect("valid");
        for (schema, lines, texts) in [
            (schema, [r#"{"a":"x"}"#, r#"{"a":null}"#], [Some("x"), None]),
            (Schema::any_object(), [r#"{"b":[1,"é"]}"#, "{}"], [Some(r#"{"b":[1,"é"]}"#), Some("{}")]),
        ] {
            let mut ipc = ArrowStreamEncoder::new(&TableLayout::new(&schema).expect("a layout")).expect("a stream");
            let mut bytes = ipc.flush_batch().expect("the schema");
            ipc.push(5, 70, lines[0].as_bytes()).expect("accepted");
            bytes.append(&mut ipc.flush_batch().expect("a batch"));
            ipc.push(6, 71, lines[1].as_bytes()).expect("accepted");
            bytes.append(&mut ipc.finish().expect("the end"));
            let batches: Vec<_> = StreamReader::try_new(bytes.as_slice(), None)
                .expect("a stream")
                .map(|batch| batch.expect("valid"))
                .collect();
            assert_eq!(batches.len(), 2);
            for (index, batch) in batches.iter().enumerate() {
                assert_eq!(batch.column(0).as_primitive::<Int64Type>().value(0), 5 + index as i64);
                let texts_read = batch.column(1).as_string::<i32>();
                assert_eq!(texts_read.iter().next().flatten(), texts[index]);
            }
        }
    }
}
