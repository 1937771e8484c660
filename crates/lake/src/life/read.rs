//! Reading a data file of a table, wherever it is.

use streamcast_sys::runtime::spawn_blocking;
use streamcast_table::DataFile;
use streamcast_table::columns::{ColumnsError, Source};
use streamcast_table::store::Store;
use tokio::runtime::Handle;

use super::error::LifeError;
use crate::documents::local_path;
use crate::remote;

/// Has `read` done with a file on a thread that may wait.
pub(super) async fn read_file<T: Send + 'static>(
    store: &Store,
    file: &DataFile,
    read: impl FnOnce(Source) -> Result<T, ColumnsError> + Send + 'static,
) -> Result<T, LifeError> {
    let source = match local_path(&file.uri) {
        Some(path) => Source::file(&path)?,
        None => remote::source(store, Handle::current(), &file.uri, file.size_bytes),
    };
    let outcome = spawn_blocking(move || read(source)).await;
    Ok(outcome.map_err(|error| LifeError::Moving { stream: file.uri.clone(), why: error.to_string() })??)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use streamcast_proto::schema::Schema;
    use streamcast_table::columns::{Layout, first_offset_after};
    use streamcast_table::store::{S3Config, Secret, StoreConfig};
    use tokio::net::TcpListener;
    use tokio::runtime::Builder;
    use tokio::time::timeout;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    #[test]
    fn a_read_fails_without_a_panic_when_the_runtime_ends() {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
        let (ended, ends) = mpsc::channel();
        let _unanswered = runtime.block_on(async {
            let bucket = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            let s3 = S3Config {
                endpoint: Some(format!("http://{}", bucket.local_addr().expect("an address"))),
                access_key_id: Some(Secret::new("key")),
                secret_access_key: Some(Secret::new("secret")),
                request_timeout: 10 * PATIENCE,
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
            let layout = Layout::new(&Schema::any_object()).expect("a layout");
            let read = move |source| Ok(ended.send(first_offset_after(source, &layout, 1).is_err()));
            assert!(read_file(&Store::new(StoreConfig { s3 }), &file, read).now_or_never().is_none());
            timeout(PATIENCE, bucket.accept()).await.expect("it asks").expect("a connection")
        });
        runtime.shutdown_background();
        assert_eq!(ends.recv_timeout(PATIENCE), Ok(true));
    }
}
