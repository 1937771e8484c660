//! Checks for the Avro and Thrift pre-checks of streamcast-table, which validate a file before a library parses it.

#[path = "../../../../crates/table/src/iceberg_table/format/avro.rs"]
mod avro;
#[path = "../../../../crates/table/src/codec/integrity/thrift.rs"]
mod thrift;

/// Replaces the real codecs to avoid building zstd: every block is treated as uncompressed.
mod avro_compression {
    use std::borrow::Cow;

    pub(super) fn decompress<'a>(_codec: &[u8], block: &'a [u8]) -> Result<Cow<'a, [u8]>, &'static str> {
        Ok(Cow::Borrowed(block))
    }
}

/// Checks `bytes` both as an Avro file and as a Parquet footer.
pub fn check_lake_files(bytes: &[u8]) {
    check_avro(bytes);
    check_parquet_footer(bytes);
}

fn is_valid_avro(file: &[u8]) -> bool {
    avro::read(file, |_| Ok::<(), String>(())).is_ok()
}

fn is_valid_footer(footer: &[u8]) -> bool {
    thrift::check(footer).is_ok()
}

/// Validates an Iceberg manifest or manifest list. Checks that a valid file is rejected once it is truncated.
fn check_avro(file: &[u8]) {
    if !is_valid_avro(file) {
        return;
    }
    // The header and every block end with the 16-byte sync marker.
    let marker = &file[file.len() - 16..];
    assert!(!is_valid_avro(&file[..file.len() - 1]));
    // An appended empty block is valid, unless it declares a byte that it does not contain.
    assert!(is_valid_avro(&[file, &[0, 0], marker].concat()));
    assert!(!is_valid_avro(&[file, &[0, 2], marker].concat()));
}

/// Validates a Parquet footer. Checks that a valid footer ends with a Thrift stop field, whatever follows it.
fn check_parquet_footer(bytes: &[u8]) {
    if !is_valid_footer(bytes) {
        return;
    }
    assert!(is_valid_footer(&[bytes, bytes].concat()));
    // Find the shortest valid prefix.
    let lengths: Vec<usize> = (0..=bytes.len()).collect();
    let length = lengths.partition_point(|length| !is_valid_footer(&bytes[..*length]));
    assert_eq!(bytes[length - 1] & 0xf, 0);
}
