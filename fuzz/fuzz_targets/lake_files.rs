//! Avro files and footers of Parquet files: the checks end, and let nothing pass that has less than it announces.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_uring_fuzz::lake::{avro_passes, footer_passes};

fn avro(file: &[u8]) {
    if !avro_passes(file) {
        return;
    }
    // The header ends with a marker, and so does every block.
    let marker = &file[file.len() - 16..];
    assert!(!avro_passes(&file[..file.len() - 1]));
    // One more block without values: it may have no bytes, but not announce one that it lacks.
    assert!(avro_passes(&[file, &[0, 0], marker].concat()));
    assert!(!avro_passes(&[file, &[0, 2], marker].concat()));
}

fn footer(bytes: &[u8]) {
    if !footer_passes(bytes) {
        return;
    }
    assert!(footer_passes(&[bytes, bytes].concat()));
    // The shortest beginning that passes ends as a struct does.
    let lengths: Vec<usize> = (0..=bytes.len()).collect();
    let length = lengths.partition_point(|length| !footer_passes(&bytes[..*length]));
    assert_eq!(bytes[length - 1] & 0xf, 0);
}

fuzz_target!(|data: &[u8]| {
    avro(data);
    footer(data);
});
