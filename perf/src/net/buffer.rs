//! A receive buffer shared by all connections, with headroom for a connection's incomplete message.

use std::io;
use std::os::fd::RawFd;

use super::tls::{TlsError, TlsRecordLayer};

/// Maximum size of an incomplete message carried between reads. Exceeding it closes the connection.
pub(crate) const MAX_CARRY_BYTES: usize = 1 << 20;

/// Receive buffer shared by all connections. A connection's incomplete message is copied directly in front of the newly
/// read bytes, so that messages are contiguous and can be parsed in place.
pub(crate) struct ReadBuffer {
    bytes: Box<[u8]>,
}

impl ReadBuffer {
    /// Creates a buffer that reads up to `read_bytes` (at least 4096) per call.
    #[must_use]
    pub(crate) fn new(read_bytes: usize) -> Self {
        Self { bytes: vec![0; MAX_CARRY_BYTES + read_bytes.max(4096)].into_boxed_slice() }
    }

    /// Does one non-blocking `recv` on `fd` and returns the byte count; 0 means end of stream.
    ///
    /// # Errors
    ///
    /// Returns `WouldBlock` if no data is available, or the socket's error.
    pub(crate) fn receive(&mut self, fd: RawFd) -> io::Result<usize> {
        let space = &mut self.bytes[MAX_CARRY_BYTES..];
        // SAFETY: the pointer and length describe `space`, which outlives the call.
        let count = unsafe { libc::recv(fd, space.as_mut_ptr().cast(), space.len(), libc::MSG_DONTWAIT) };
        usize::try_from(count).map_err(|_| io::Error::last_os_error())
    }

    /// Returns `carry` followed by the `received` bytes of the last read, as one slice.
    ///
    /// # Panics
    ///
    /// Panics if `carry` is longer than [`MAX_CARRY_BYTES`].
    pub(crate) fn joined(&mut self, carry: &[u8], received: usize) -> &[u8] {
        let start = MAX_CARRY_BYTES - carry.len();
        self.bytes[start..MAX_CARRY_BYTES].copy_from_slice(carry);
        &self.bytes[start..MAX_CARRY_BYTES + received]
    }

    /// Like [`ReadBuffer::joined`], but first decrypts the received TLS records in place.
    ///
    /// # Errors
    ///
    /// Fails if decryption fails or the leftover bytes exceed the headroom.
    pub(crate) fn decrypted(
        &mut self,
        channel: &mut TlsRecordLayer,
        carry: &[u8],
        received: usize,
    ) -> Result<&[u8], TlsError> {
        let begin = MAX_CARRY_BYTES.checked_sub(channel.partial_record().len()).filter(|begin| *begin >= carry.len());
        let begin = begin.ok_or_else(|| TlsError::Protocol("message too long".into()))?;
        self.bytes[begin..MAX_CARRY_BYTES].copy_from_slice(channel.partial_record());
        let plain = channel.decrypt(&mut self.bytes[begin..MAX_CARRY_BYTES + received])?;
        let start = begin - carry.len();
        self.bytes[start..begin].copy_from_slice(carry);
        Ok(&self.bytes[start..begin + plain])
    }
}

/// Copies `rest`, an incomplete message at the end of a read, to the connection's `carry` buffer so that the next read
/// can complete it. Returns `false` if it exceeds [`MAX_CARRY_BYTES`].
#[must_use]
pub(crate) fn keep(carry: &mut Vec<u8>, rest: &[u8]) -> bool {
    carry.clear();
    if rest.len() > MAX_CARRY_BYTES {
        return false;
    }
    carry.extend_from_slice(rest);
    true
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn carried_bytes_precede_new_bytes() {
        let (mut near, far) = UnixStream::pair().unwrap();
        let mut buffer = ReadBuffer::new(8192);
        let kind = buffer.receive(far.as_raw_fd()).unwrap_err().kind();
        assert_eq!(kind, io::ErrorKind::WouldBlock);
        near.write_all(b"world").unwrap();
        let count = buffer.receive(far.as_raw_fd()).unwrap();
        assert_eq!(buffer.joined(b"hello ", count), b"hello world");
        drop(near);
        assert_eq!(buffer.receive(far.as_raw_fd()).unwrap(), 0);
    }

    #[test]
    fn leftovers_are_bounded() {
        let mut carry = b"old".to_vec();
        assert!(keep(&mut carry, b"new"));
        assert_eq!(carry, b"new");
        assert!(!keep(&mut carry, &vec![0; MAX_CARRY_BYTES + 1]));
        assert!(carry.is_empty());
    }
}
