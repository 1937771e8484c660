//! Metadata URIs for the greeting, and conversions between `file://` URIs and paths.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use streamcast_proto::is_s3_uri;
use streamcast_table::StreamMetadata;

use super::files::MetadataPaths;

/// Returns the greeting's `metadata` and `metadata_hint` URIs (docs/reference/protocol.md#greeting): the plain copy and
/// the version hint. They point into the bucket if the tables are in one, else into the data root `root`.
#[must_use]
pub fn metadata_uris(root: &Path, metadata: &StreamMetadata) -> (String, String) {
    match metadata.live_log.published.as_deref() {
        Some(prefix) if is_s3_uri(prefix) => {
            let paths = MetadataPaths::new(prefix.trim_end_matches('/'), &metadata.stream);
            (paths.plain, paths.hint)
        }
        _ => {
            let base = file_uri(&root.join(&metadata.stream));
            let paths = MetadataPaths::new(&base, &percent_encode(metadata.stream.as_bytes()));
            (paths.plain, paths.hint)
        }
    }
}

/// Returns the path of an absolute `file://` URI. The path is not percent-decoded, because metadata and tables store it
/// verbatim.
#[must_use]
pub fn file_uri_to_path(uri: &str) -> Option<PathBuf> {
    uri.strip_prefix("file://").filter(|path| path.starts_with('/')).map(PathBuf::from)
}

/// Returns the local directory of a log's Parquet files: inside the table at `location` if that is local, else inside
/// the data root.
pub(crate) fn data_directory(root: &Path, stream: &str, log: &str, location: &str) -> PathBuf {
    file_uri_to_path(location).unwrap_or_else(|| root.join(stream).join(log)).join("data")
}

/// Converts `path` to a `file://` URI, percent-encoding all bytes except unreserved characters and slashes.
fn file_uri(path: &Path) -> String {
    format!("file://{}", percent_encode(path.as_os_str().as_bytes()))
}

fn percent_encode(bytes: &[u8]) -> String {
    let mut text = String::new();
    for byte in bytes {
        match byte {
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => text.push(char::from(*byte)),
            // Writing to a `String` cannot fail.
            _ => write!(text, "%{byte:02X}").unwrap_or_default(),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use streamcast_table::LiveLogMetadata;

    fn document(name: &str, published: &str) -> StreamMetadata {
        let live = LiveLogMetadata {
            name: name.to_owned(),
            published: Some(published.to_owned()),
            start_offset: 1,
            start_ts: None,
            schema: serde_json::Value::Null,
            system_schema: serde_json::Value::Null,
            sort_by: None,
        };
        StreamMetadata::new(name, "id", live)
    }

    #[test]
    fn uris_are_absolute_and_percent_encoded() {
        let (metadata, hint) = metadata_uris(Path::new("/srv/data"), &document("trades", "file:///pub/trades"));
        assert_eq!(metadata, "file:///srv/data/trades/trades.metadata.json");
        assert_eq!(hint, "file:///srv/data/trades/trades.metadata/version-hint.text");
        let (metadata, _) = metadata_uris(Path::new("/srv/a b"), &document("é#?", "file:///pub/é#?"));
        assert_eq!(metadata, "file:///srv/a%20b/%C3%A9%23%3F/%C3%A9%23%3F.metadata.json");
    }

    #[test]
    fn bucket_uris_are_next_to_the_tables() {
        let (metadata, hint) = metadata_uris(Path::new("/srv"), &document("t", "s3://b/pre/t/"));
        assert_eq!(metadata, "s3://b/pre/t/t.metadata.json");
        assert_eq!(hint, "s3://b/pre/t/t.metadata/version-hint.text");
    }
}
