//! Reads a table's Parquet file from the local disk or an object store.

use streamcast_store::ObjectStoreClient;
use streamcast_sys::spawn_blocking;
use streamcast_table::{DataFile, ParquetCodecError, ParquetSource};
use tokio::runtime::Handle;

use super::error::LifecycleError;
use crate::metadata::file_uri_to_path;
use crate::object_reader;

/// Opens `file` and runs `read` on the blocking pool.
pub(crate) async fn read_data_file<T: Send + 'static>(
    store: &ObjectStoreClient,
    file: &DataFile,
    read: impl FnOnce(ParquetSource) -> Result<T, ParquetCodecError> + Send + 'static,
) -> Result<T, LifecycleError> {
    let source = match file_uri_to_path(&file.uri) {
        Some(path) => ParquetSource::from_path(&path)?,
        None => object_reader::object_source(store, Handle::current(), &file.uri, file.size_bytes),
    };
    let result = spawn_blocking(move || read(source)).await;
    Ok(result.map_err(|error| LifecycleError::TaskFailed { stream: file.uri.clone(), reason: error.to_string() })??)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use streamcast_columnar::TableLayout;
    use streamcast_proto::Schema;
    use streamcast_store::{S3Config, S3Secret, StoreConfig};
    use streamcast_table::first_offset_after;
    use tokio::net::TcpListener;
    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn read_fails_without_panic_on_runtime_shutdown() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let (ended, ends) = mpsc::channel();
        let _unanswered = runtime.block_on(async {
            let bucket = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let s3 = S3Config {
                endpoint: Some(format!("http://{}", bucket.local_addr().expect("an address"))),
                access_key_id: Some(S3Secret::new("key")),
                secret_access_key: Some(S3Secret::new("secret")),
                request_timeout: 10 * TIMEOUT,
                ..S3Config::default()
            };
            let file = DataFile {
                uri: "s3://bucket/file.parquet".to_owned(),
                start: 1,
                end: 2,
                rows: 1,
                size_bytes: 1_000,
                ts_us: (0, 2),
                split_offsets: Vec::new(),
                columns: Vec::new(),
            };
            let layout = TableLayout::new(&Schema::any_object()).expect("a layout");
            let read = move |source| Ok(ended.send(first_offset_after(source, &layout, 1).is_err()));
            assert!(
                read_data_file(&ObjectStoreClient::new(StoreConfig { s3, prefixes: Vec::new() }), &file, read)
                    .now_or_never()
                    .is_none()
            );
            timeout(TIMEOUT, bucket.accept()).await.expect("a request arrives").expect("a connection")
        });
        runtime.shutdown_background();
        assert_eq!(ends.recv_timeout(TIMEOUT), Ok(true));
    }
}
