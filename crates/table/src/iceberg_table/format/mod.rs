//! Names, encoding and validation of an Iceberg table's metadata files.

pub(crate) mod avro;
pub(crate) mod avro_compression;
pub(crate) mod manifests;
pub(crate) mod metadata_json;
pub(crate) mod parse;
pub(crate) mod paths;
pub(crate) mod version;
