//! Rings of bytes in shared memory, between a broker and the clients on its host (docs/internals/shared-memory.md).
//!
//! - A [`BroadcastWriter`] has any number of [`BroadcastReader`]s, and never waits for them. They map the ring read-only.
//! - A [`PipeWriter`] has one [`PipeReader`], and waits for it. The reader does not trust the writer.
//!
//! The rings are generic over their memory, so that loom can check them. [`RingAllocator`] creates them in memory files,
//! which [`send_with_file`] passes over a Unix socket.
//!
//! # Examples
//!
//! ```
//! use streamcast_ring::{BroadcastReader, RingAllocator, SharedMapping};
//!
//! let (mut writer, file) = RingAllocator::new(1 << 20).broadcast(4096)?;
//! let mut reader = BroadcastReader::new(SharedMapping::read_only(&file)?, writer.position());
//! writer.write(b"tick");
//! writer.publish(1);
//! let mut received = Vec::new();
//! assert_eq!(reader.read(&mut received, 4096), Ok(4));
//! assert_eq!(received, b"tick");
//! # Ok::<(), std::io::Error>(())
//! ```

mod allocator;
mod broadcast;
mod mapping;
mod passing;
mod pipe;
#[cfg(test)]
mod tests;
mod words;

pub use allocator::RingAllocator;
pub use broadcast::{BroadcastReader, BroadcastWriter, Overrun};
pub use mapping::SharedMapping;
pub use passing::{receive_with_file, send_with_file};
pub use pipe::{CorruptPipe, PipeReader, PipeWriter};
pub use words::Word;
