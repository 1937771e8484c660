//! Input files of a bulk load: pipes, gzip, Zstandard and zip, text encodings and format detection.
//!
//! Text is decompressed as a stream. Pipes and compressed Parquet or Arrow files are spooled to an unlinked temporary
//! file, because they are read more than once or out of order.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, Cursor, PipeReader, Read, Seek, SeekFrom};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;

use data_encoding::HEXLOWER;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;
use sha2::{Digest as _, Sha256};
use streamcast_columnar::{IngestEncoding, IngestFormat, IngestOptions, InputFileError};
use zip::ZipArchive;

use super::error::IngestError;
use super::zip_notes::{is_note_name, is_prose};

/// Number of leading bytes from which compression and format are detected.
const PREFIX_BYTES: usize = 4096;

/// A compressed Parquet or Arrow file may unpack to this many bytes, or to this multiple of the input's size.
const MAX_UNPACKED_BYTES: u64 = 1 << 30;
const MAX_UNPACKED_RATIO: u64 = 200;

/// [`InputFile::digest`] unpacks up to this many bytes, or this multiple of the input's size.
const MAX_HASHED_BYTES: u64 = 16 << 20;
const MAX_HASHED_RATIO: u64 = 40;

/// Buffered text of a CSV or NDJSON file.
pub(super) type TextInput = BufReader<Box<dyn Read + Send>>;

/// An input of a bulk load that can be read any number of times. A regular file is not kept open.
#[derive(Debug, Clone)]
pub struct InputFile {
    name: PathBuf,
    /// Copy of standard input or of a pipe.
    spooled: Option<Arc<File>>,
    bytes: u64,
}

impl InputFile {
    /// Prepares `path`, or standard input if it is `-`. A pipe is read to its end.
    ///
    /// The checksum of a compressed file comes last, so its rows may only be committed once all of them are read.
    ///
    /// # Errors
    /// If the input cannot be read or spooled, or is not the archive that its first bytes announce.
    pub fn open(path: &Path) -> Result<Self, IngestError> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { Path::new("standard input") } else { path };
        let io = |action| move |source| IngestError::Io { action, path: name.to_owned(), source };
        let (file, is_spooled) = if is_stdin {
            (spool(io::stdin().lock()).map_err(io("buffer"))?, true)
        } else {
            let file = File::open(path).map_err(io("open"))?;
            match file.metadata().map_err(io("open"))? {
                metadata if metadata.is_file() || metadata.is_dir() => (file, false),
                _ => (spool(file).map_err(io("buffer"))?, true),
            }
        };
        let bytes = file.metadata().map_err(io("open"))?.len();
        let input = Self { name: name.to_owned(), spooled: is_spooled.then(|| Arc::new(file)), bytes };
        input.members(0, &IngestOptions::default(), Arc::default())?.next().transpose()?;
        Ok(input)
    }

    /// Returns the name of the input for messages.
    #[must_use]
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Returns the size of the input in bytes, before decompression.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns a path at which this process can open the input's bytes.
    #[must_use]
    pub fn content_path(&self) -> PathBuf {
        self.spooled
            .as_ref()
            .map_or_else(|| self.name.clone(), |file| format!("/proc/self/fd/{}", file.as_raw_fd()).into())
    }

    /// Returns the SHA-256 of the input's data in hexadecimal, which compressing a file does not change. An input that
    /// unpacks to far more than usual is hashed as it is, so that the limits on reading it can apply first.
    ///
    /// # Errors
    /// If the input cannot be read or unpacked.
    pub fn digest(&self) -> Result<String, IngestError> {
        let io = |source| IngestError::Io { action: "read", path: self.name.clone(), source };
        let mut hasher = Sha256::new();
        let mut left = MAX_HASHED_BYTES.max(self.bytes.saturating_mul(MAX_HASHED_RATIO));
        for member in self.members(0, &IngestOptions::default(), Arc::default())? {
            let content = member?.into_stream().take(left);
            left -= hash(&mut hasher, content).map_err(|error| corrupt_archive(&self.name, error))?;
            if left == 0 {
                hasher = Sha256::new();
                hash(&mut hasher, File::open(self.content_path()).map_err(io)?).map_err(io)?;
                break;
            }
        }
        Ok(HEXLOWER.encode(&hasher.finalize()))
    }

    /// Iterates over the data files of a zip archive in their stored order, from the [`InputMember::index`] `first`, or
    /// yields the input itself. Adds the bytes read from the input to `bytes_read`.
    pub(super) fn members(
        &self,
        first: usize,
        options: &IngestOptions,
        bytes_read: Arc<AtomicU64>,
    ) -> Result<InputMembers, IngestError> {
        let max_unpacked_bytes = MAX_UNPACKED_BYTES.max(self.bytes.saturating_mul(MAX_UNPACKED_RATIO));
        let name = self.name.clone();
        let io = |action| move |source| IngestError::Io { action, path: self.name.clone(), source };
        let file = File::open(self.content_path()).map_err(io("open"))?;
        let mut prefix = vec![0; PREFIX_BYTES];
        let length = file.read_at(&mut prefix, 0).map_err(io("read"))?;
        prefix.truncate(length);
        let file = ByteCountingFileReader { file, bytes_read };
        if !matches!(prefix[..], [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..]) {
            let member = InputMember { name, index: 0, max_unpacked_bytes, prefix, content: MemberContent::File(file) };
            return Ok(Box::new(std::iter::once(member.decompress())));
        }
        let archive = ZipArchive::new(file).map_err(|error| corrupt_archive(&name, error))?;
        let names = archive.file_names_raw().map(|member| String::from_utf8_lossy(member).into_owned());
        let members: Vec<_> = names.enumerate().filter(|(_, member)| is_visible_file(member)).collect();
        if members.iter().all(|(_, member)| is_note_name(member)) || archive.has_duplicate_names() {
            let reason = "the zip archive has no data files, or two with the same name; save a spreadsheet as CSV";
            return Err(IngestError::InvalidFile { path: name, cause: InputFileError::unreadable(reason) });
        }
        let may_have_prose = members.iter().filter(|(_, member)| !is_note_name(member)).count() > 1;
        let archive = Arc::new(Mutex::new(archive));
        let options = options.clone();
        let open = move |(index, member): (usize, String)| {
            let name = PathBuf::from(format!("{}:{}", name.display(), member.escape_debug()));
            if !is_note_name(&member) {
                let reader = ZipMemberReader::start(Arc::clone(&archive), index);
                let member = InputMember::from_stream(&name, reader.map_err(|error| corrupt_archive(&name, error))?)?;
                if !(may_have_prose && member.is_prose(&options)) {
                    return InputMember { index, max_unpacked_bytes, ..member }.refuse_compression().map(Some);
                }
            }
            options.warnings.add_line(format!("{} holds no rows, and was skipped", name.display()));
            Ok(None)
        };
        Ok(Box::new(
            members.into_iter().filter(move |(index, _)| *index >= first).map(open).filter_map(Result::transpose),
        ))
    }
}

/// Adds `input` to `hasher`, and returns its length.
fn hash(hasher: &mut Sha256, input: impl Read) -> io::Result<u64> {
    let (mut reader, mut total) = (BufReader::with_capacity(256 << 10, input), 0);
    while let bytes @ [_, ..] = reader.fill_buf()? {
        hasher.update(bytes);
        let length = bytes.len();
        reader.consume(length);
        total += length as u64;
    }
    Ok(total)
}

/// Whether a zip entry is neither a directory nor a hidden file, such as the `._*` metadata that macOS adds.
fn is_visible_file(name: &str) -> bool {
    name.rsplit('/').next().is_some_and(|file| !file.is_empty() && !file.starts_with('.'))
}

fn corrupt_archive(name: &Path, error: impl std::fmt::Display) -> IngestError {
    let cause = InputFileError::Unreadable(format!("decompression failed: {error}"));
    IngestError::InvalidFile { path: name.to_owned(), cause }
}

/// Converts text to UTF-8 from the encoding of its byte order mark, or else from that of `options`.
fn decode<R: Read>(input: R, options: &IngestOptions) -> impl Read + use<R> {
    DecodeReaderBytesBuilder::new()
        .encoding(options.encoding.and_then(IngestEncoding::source))
        .bom_override(true)
        .utf8_passthru(options.encoding.and_then(IngestEncoding::source).is_none())
        .strip_bom(true)
        .build(input)
}

/// Converted text, which fails at the replacement character that the decoder writes for malformed input.
struct ConvertedText<R> {
    text: R,
    last_bytes: [u8; 3],
}

impl<R: Read> Read for ConvertedText<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.text.read(buffer)?;
        for byte in &buffer[..length] {
            self.last_bytes = [self.last_bytes[1], self.last_bytes[2], *byte];
            if self.last_bytes == "\u{fffd}".as_bytes() {
                let reason =
                    "the text is malformed in its encoding, or has U+FFFD; check --encoding, or save it as UTF-8";
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
        }
        Ok(length)
    }
}

/// Copies `input` to an unlinked file in the temporary directory, positioned at its start.
fn spool(mut input: impl Read) -> io::Result<File> {
    let mut file = tempfile::tempfile()?;
    io::copy(&mut input, &mut file)?;
    file.rewind()?;
    Ok(file)
}

pub(super) type InputMembers = Box<dyn Iterator<Item = Result<InputMember, IngestError>> + Send>;

/// One decompressed file of an input.
pub(super) struct InputMember {
    /// Name for messages; `archive.zip:member.csv` within a zip archive.
    pub name: PathBuf,
    /// Position in the zip archive, or 0.
    pub index: usize,
    /// Limit on the size of a temporary copy of the content.
    max_unpacked_bytes: u64,
    /// Copy of the first [`PREFIX_BYTES`] of the content.
    prefix: Vec<u8>,
    content: MemberContent,
}

enum MemberContent {
    File(ByteCountingFileReader),
    Stream(Box<dyn Read + Send>),
}

impl InputMember {
    pub(super) fn from_stream(name: &Path, mut stream: impl Read + Send + 'static) -> Result<Self, IngestError> {
        let mut prefix = Vec::new();
        let read = stream.by_ref().take(PREFIX_BYTES as u64).read_to_end(&mut prefix);
        read.map_err(|error| corrupt_archive(name, error))?;
        let content = MemberContent::Stream(Box::new(Cursor::new(prefix.clone()).chain(stream)));
        Ok(Self { name: name.to_owned(), index: 0, max_unpacked_bytes: MAX_UNPACKED_BYTES, prefix, content })
    }

    fn is_gzip(&self) -> bool {
        self.prefix.starts_with(&[0x1f, 0x8b])
    }

    /// Whether the content starts with a data frame or a skippable frame (RFC 8878, section 3.1).
    fn is_zstandard(&self) -> bool {
        matches!(self.prefix[..], [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..])
    }

    fn decompress(self) -> Result<Self, IngestError> {
        let name = self.name.clone();
        let max_unpacked_bytes = self.max_unpacked_bytes;
        let member = if self.is_gzip() {
            Self::from_stream(&name, MultiGzDecoder::new(self.into_stream()))?
        } else if self.is_zstandard() {
            let decoder = zstd::Decoder::new(self.into_stream());
            Self::from_stream(&name, decoder.map_err(|error| corrupt_archive(&name, error))?)?
        } else {
            return Ok(self);
        };
        Self { max_unpacked_bytes, ..member }.refuse_compression()
    }

    /// Fails if the content is compressed again. Each layer multiplies the size that a small input can unpack to.
    fn refuse_compression(self) -> Result<Self, IngestError> {
        if self.is_gzip() || self.is_zstandard() || self.prefix.starts_with(b"PK\x03\x04") {
            let cause =
                InputFileError::unreadable("it is compressed twice, and the limit is one layer; unpack it first");
            return Err(IngestError::InvalidFile { path: self.name, cause });
        }
        Ok(self)
    }

    /// Returns the start of the content as text.
    fn text_prefix(&self, options: &IngestOptions) -> Vec<u8> {
        let mut text = Vec::new();
        // Reading from memory cannot fail.
        let _ = decode(&self.prefix[..], options).read_to_end(&mut text);
        text
    }

    fn is_prose(&self, options: &IngestOptions) -> bool {
        matches!(self.extension().as_str(), "" | "txt")
            && self.detect_format(options) == Some(IngestFormat::Csv)
            && is_prose(&String::from_utf8_lossy(&self.text_prefix(options)))
    }

    /// Returns the lowercase file extension, ignoring one that names a compression.
    pub(super) fn extension(&self) -> String {
        let name = self.name.file_name().map(OsStr::to_string_lossy).unwrap_or_default().to_ascii_lowercase();
        let extensions = name.split('.').skip(1).filter(|part| !["gz", "gzip", "zst", "zstd"].contains(part));
        extensions.last().unwrap_or_default().to_owned()
    }

    /// Detects the format from the first bytes and the extension. Text that is not JSON is CSV.
    pub(super) fn detect_format(&self, options: &IngestOptions) -> Option<IngestFormat> {
        let text = self.text_prefix(options);
        let text = text.trim_ascii_start();
        let is_text = !text.is_empty() && text.iter().take(512).all(|byte| *byte >= b' ' || byte.is_ascii_whitespace());
        match (&self.prefix[..], self.extension().as_str()) {
            ([b'P', b'A', b'R', b'1', ..], _) => Some(IngestFormat::Parquet),
            ([b'A', b'R', b'R', b'O', b'W', b'1', ..], _) => Some(IngestFormat::ArrowFile),
            ([0xff, 0xff, 0xff, 0xff, ..], _) => Some(IngestFormat::ArrowStream),
            (_, "csv" | "tsv") => Some(IngestFormat::Csv),
            (_, "ndjson" | "jsonl" | "json") => Some(IngestFormat::Ndjson),
            _ if text.starts_with(b"{") => Some(IngestFormat::Ndjson),
            _ => is_text.then_some(IngestFormat::Csv),
        }
    }

    fn into_stream(self) -> Box<dyn Read + Send> {
        match self.content {
            MemberContent::File(file) => Box::new(file),
            MemberContent::Stream(stream) => stream,
        }
    }

    /// Returns the content as UTF-8, without a byte order mark.
    pub(super) fn into_text(self, options: &IngestOptions) -> TextInput {
        let has_utf16_mark = matches!(self.prefix[..], [0xff, 0xfe, ..] | [0xfe, 0xff, ..]);
        let is_converted = has_utf16_mark || options.encoding.and_then(IngestEncoding::source).is_some();
        let text = decode(self.into_stream(), options);
        BufReader::with_capacity(
            256 << 10,
            if is_converted { Box::new(ConvertedText { text, last_bytes: [0; 3] }) } else { Box::new(text) },
        )
    }

    /// Returns the content as a seekable file.
    pub(super) fn into_file(self) -> io::Result<ByteCountingFileReader> {
        match self.content {
            MemberContent::File(file) => Ok(file),
            MemberContent::Stream(stream) => {
                let limit = self.max_unpacked_bytes;
                let file = spool(stream.take(limit.saturating_add(1)))?;
                if file.metadata()?.len() > limit {
                    return Err(io::Error::other(format!(
                        "it unpacks to more than the limit of {limit} bytes; unpack it first"
                    )));
                }
                Ok(ByteCountingFileReader { file, bytes_read: Arc::default() })
            }
        }
    }
}

/// An owned reader of one zip member. The zip crate's reader borrows its archive, so it runs on a thread and writes to
/// a pipe. Dropping this reader closes the pipe, which ends the thread.
struct ZipMemberReader {
    pipe: PipeReader,
    thread: Option<JoinHandle<io::Result<u64>>>,
}

impl ZipMemberReader {
    fn start(archive: Arc<Mutex<ZipArchive<ByteCountingFileReader>>>, index: usize) -> io::Result<Self> {
        let (pipe, writer) = io::pipe()?;
        let extract = move || {
            let mut archive = archive.lock().unwrap_or_else(PoisonError::into_inner);
            let mut member = BufReader::with_capacity(64 << 10, archive.by_index(index)?);
            io::copy(&mut member, &mut &writer)
        };
        Ok(Self { pipe, thread: Some(std::thread::Builder::new().name("ingest-unzip".to_owned()).spawn(extract)?) })
    }
}

impl Read for ZipMemberReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.pipe.read(out)?;
        if let Some(thread) = self.thread.take_if(|_| count == 0 && !out.is_empty()) {
            thread.join().map_err(|_| io::Error::other("the zip decoder panicked"))??;
        }
        Ok(count)
    }
}

/// File wrapper that counts the bytes read, for progress reporting.
#[derive(Debug)]
pub(super) struct ByteCountingFileReader {
    pub file: File,
    pub bytes_read: Arc<AtomicU64>,
}

impl Read for ByteCountingFileReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read(out)?;
        self.bytes_read.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

impl Seek for ByteCountingFileReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.file.seek(to)
    }
}
