//! The manifest of a backup: the size and checksum of every file. It is written last, so it marks a complete backup.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use data_encoding::HEXLOWER;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use streamcast_journal::RegistryContents;
use streamcast_proto::{check_durable_name, json};
use streamcast_sys::throttle;

use super::error::BackupError;
use super::format::{BackupProgress, BackupStreamSummary, BackupSummary, OmittedStream, stream_directory};
use crate::metadata::files;

pub(super) const MANIFEST_FILE: &str = "backup.json";

/// Format version of a backup.
const FORMAT: u32 = 1;

/// Bytes hashed between two checks of the CPU throttle.
const HASH_BUFFER_BYTES: usize = 64 << 10;

/// The manifest as stored. The checksum covers the compact JSON encoding of `contents`.
#[derive(Serialize, Deserialize)]
struct ManifestJson<T> {
    streamcast_backup: u32,
    sha256: String,
    contents: T,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BackupManifest {
    /// UUID of the backup.
    pub id: String,
    /// Time at which the backup began, in Unix microseconds.
    pub created_us: i64,
    pub streams: Vec<ManifestStream>,
    /// The control API's declarations and pending operations, if the data root has a registry.
    pub registry: Option<RegistryContents>,
    /// The streams that could not be copied. An empty list is not stored, and so is not part of the checksum.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub omitted: Vec<OmittedStream>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ManifestStream {
    pub name: String,
    pub rows: u64,
    pub end_offset: i64,
    pub files: Vec<ManifestFile>,
}

/// A file in a stream's directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestFile {
    pub name: String,
    pub bytes: u64,
    pub sha256: String,
}

impl ManifestFile {
    /// Reads the file `name` in `directory` and computes its entry.
    pub(super) fn of(directory: &Path, name: &str) -> io::Result<Self> {
        let (mut file, mut hasher, mut bytes) = (File::open(directory.join(name))?, Sha256::new(), 0);
        let mut buffer = vec![0; HASH_BUFFER_BYTES];
        loop {
            let read = file.read(&mut buffer)?;
            if read == 0 {
                return Ok(Self { name: name.to_owned(), bytes, sha256: HEXLOWER.encode(&hasher.finalize()) });
            }
            hasher.update(&buffer[..read]);
            bytes += read as u64;
            throttle();
        }
    }
}

impl ManifestStream {
    /// Compares the stream's files in the directory `backup` with their entries.
    pub(super) fn verify(&self, backup: &Path, verified: &mut dyn FnMut(u64)) -> Result<(), BackupError> {
        let directory = stream_directory(backup, &self.name);
        for expected in &self.files {
            let path = directory.join(&expected.name);
            let reason = match ManifestFile::of(&directory, &expected.name) {
                Ok(found) if found == *expected => {
                    verified(found.bytes);
                    continue;
                }
                Ok(found) if found.bytes == expected.bytes => "its checksum differs".to_owned(),
                Ok(found) => format!("it has {} bytes, expected {}", found.bytes, expected.bytes),
                Err(error) if error.kind() == ErrorKind::NotFound => "it is missing".to_owned(),
                Err(source) => return Err(BackupError::Io { action: "read", path, source }),
            };
            return Err(BackupError::Corrupt { path, reason });
        }
        Ok(())
    }
}

impl BackupManifest {
    /// Writes the manifest atomically and durably.
    pub(super) fn write(&self, backup: &Path) -> Result<(), BackupError> {
        let stored = ManifestJson { streamcast_backup: FORMAT, sha256: self.checksum(), contents: self };
        Ok(files::write(&backup.join(MANIFEST_FILE), &to_json(&stored))?)
    }

    pub(super) fn read(backup: &Path) -> Result<Self, BackupError> {
        let path = backup.join(MANIFEST_FILE);
        if !path.try_exists().map_err(BackupError::io("read", &path))? {
            return Err(BackupError::Incomplete { path: backup.to_owned() });
        }
        let found = read_json::<ManifestJson<serde::de::IgnoredAny>>(&path)?.streamcast_backup;
        if found != FORMAT {
            return Err(BackupError::UnsupportedFormat { path, found });
        }
        let ManifestJson::<Self> { sha256, contents, .. } = read_json(&path)?;
        // These names are joined to paths.
        let is_plain = |file: &ManifestFile| !file.name.contains('/');
        let is_valid = |it: &ManifestStream| check_durable_name(&it.name).is_ok() && it.files.iter().all(is_plain);
        let reason = if sha256 != contents.checksum() {
            "its checksum differs"
        } else if !contents.streams.iter().all(is_valid) {
            "it has an invalid stream or file name"
        } else {
            return Ok(contents);
        };
        Err(BackupError::Corrupt { path, reason: reason.to_owned() })
    }

    fn checksum(&self) -> String {
        HEXLOWER.encode(&Sha256::digest(to_json(self)))
    }

    /// Fails with [`BackupError::Partial`] if a stream could not be copied into the directory `backup`.
    pub(super) fn check_not_partial(&self, backup: &Path) -> Result<(), BackupError> {
        match self.omitted.is_empty() {
            true => Ok(()),
            false => Err(BackupError::Partial { path: backup.to_owned(), omitted: self.omitted.clone() }),
        }
    }

    pub(super) fn summary(&self, backup: &Path) -> BackupSummary {
        let streams = self.streams.iter().map(|stream| BackupStreamSummary {
            stream: stream.name.clone(),
            rows: stream.rows,
            bytes: stream.files.iter().map(|file| file.bytes).sum(),
            end_offset: stream.end_offset,
        });
        BackupSummary { directory: backup.to_owned(), created_us: self.created_us, streams: streams.collect() }
    }

    /// Compares every listed file in the directory `backup` with its entry.
    pub(super) fn verify(&self, backup: &Path, report: &mut dyn FnMut(&BackupProgress)) -> Result<(), BackupError> {
        let mut progress = BackupProgress { streams: self.streams.len() as u64, ..BackupProgress::default() };
        for stream in &self.streams {
            stream.verify(backup, &mut |bytes| {
                progress.bytes += bytes;
                report(&progress);
            })?;
            progress.streams_done += 1;
        }
        Ok(())
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Vec<u8> {
    // panics: never, the types of a backup have only string keys
    serde_json::to_vec(value).expect("backup state serializes to JSON")
}

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, BackupError> {
    let bytes = fs::read(path).map_err(BackupError::io("read", path))?;
    json::deserialize(&bytes).map_err(|error| BackupError::Corrupt { path: path.to_owned(), reason: error.to_string() })
}
