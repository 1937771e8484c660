//! What looks at the files of a table, without the libraries that read them afterwards.

#[path = "../../src/lake/table/avro.rs"]
mod avro;
#[path = "../../src/lake/columns/thrift.rs"]
mod thrift;

/// In place of the real ones, of which zstd is a large C library: every block is taken as it is.
mod codecs {
    pub(super) fn unpack(_codec: &[u8], block: &[u8]) -> Result<Vec<u8>, &'static str> {
        Ok(block.to_vec())
    }
}

/// Whether a manifest, or a list of them, would be given to the library.
#[must_use]
pub fn avro_passes(file: &[u8]) -> bool {
    avro::read(file, |_| Ok::<(), String>(())).is_ok()
}

/// The same of the footer of a Parquet file.
#[must_use]
pub fn footer_passes(footer: &[u8]) -> bool {
    thrift::check(footer).is_ok()
}
