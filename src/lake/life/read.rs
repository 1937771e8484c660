//! Reading a data file of a table, wherever it is.

use tokio::runtime::Handle;

use super::error::LifeError;
use crate::lake::columns::{ColumnsError, Source};
use crate::lake::documents::local_path;
use crate::lake::store::Store;
use crate::lake::{DataFile, remote};

/// Has `read` done with a file on a thread that may wait. One in a bucket waits for its turn first.
pub(super) async fn read_file<T: Send + 'static>(
    store: &Store,
    file: &DataFile,
    read: impl FnOnce(Source) -> Result<T, ColumnsError> + Send + 'static,
) -> Result<T, LifeError> {
    let (source, turn) = match local_path(&file.uri) {
        Some(path) => (Source::file(&path)?, None),
        None => (remote::source(store, Handle::current(), &file.uri, file.size_bytes), Some(store.turn().await)),
    };
    let work = move || {
        // Held for as long as the thread is, even if nobody waits for it any more.
        let _turn = turn;
        read(source)
    };
    let outcome = tokio::task::spawn_blocking(work).await;
    Ok(outcome.map_err(|error| LifeError::Moving { stream: file.uri.clone(), why: error.to_string() })??)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::sync::mpsc;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use tokio::runtime::{Builder, Runtime};

    use super::*;
    use crate::lake::columns::{Layout, first_offset_after};
    use crate::lake::store::{MAX_TURNS, S3Config, Secret, StoreConfig};
    use crate::schema::Schema;

    /// A bucket that takes connections and answers nothing, and a runtime with one thread more than there are turns.
    struct Silence {
        listener: TcpListener,
        store: Store,
        runtime: Runtime,
    }

    impl Silence {
        fn new() -> Self {
            let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
            let s3 = S3Config {
                endpoint: Some(format!("http://{}", listener.local_addr().expect("an address"))),
                access_key_id: Some(Secret::new("key")),
                secret_access_key: Some(Secret::new("secret")),
                request_timeout: Duration::from_secs(600),
                ..S3Config::default()
            };
            let runtime =
                Builder::new_multi_thread().worker_threads(1).max_blocking_threads(MAX_TURNS + 1).enable_all().build();
            Self { listener, store: Store::new(StoreConfig { s3 }), runtime: runtime.expect("a runtime") }
        }

        /// Asks for a read and goes away. If it comes to an end without a panic, it tells whether it has failed.
        fn begin(&self, ended: mpsc::Sender<bool>) {
            let layout = Layout::new(&Schema::any_object()).expect("a layout");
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
            let read = move |source| Ok(ended.send(first_offset_after(source, &layout, 1).is_err()));
            let _entered = self.runtime.enter();
            assert!(read_file(&self.store, &file, read).now_or_never().is_none());
        }
    }

    const PATIENCE: Duration = Duration::from_secs(60);

    #[test]
    fn a_silent_bucket_leaves_threads_for_other_work() {
        let (silence, (ended, _ends)) = (Silence::new(), mpsc::channel());
        (0..MAX_TURNS + 2).for_each(|_| silence.begin(ended.clone()));
        let (done, is_done) = mpsc::channel();
        silence.runtime.spawn_blocking(move || done.send(()));
        assert_eq!(is_done.recv_timeout(PATIENCE), Ok(()));
    }

    #[test]
    fn a_read_fails_without_a_panic_when_the_runtime_ends() {
        let (silence, (ended, ends)) = (Silence::new(), mpsc::channel());
        silence.begin(ended);
        let _asked = silence.listener.accept().expect("a connection");
        silence.runtime.shutdown_background();
        assert_eq!(ends.recv_timeout(PATIENCE), Ok(true));
    }
}
