//! Userspace TLS: input is decrypted before the engine sees it, and output is encrypted just before it is sent.
//!
//! Feed frames stay shared between subscribers. They are encrypted per connection at send time, into a buffer owned by
//! the shard. A connection stores only the ciphertext that its socket did not accept.

use std::io;
use std::ops::Range;

use super::ktls::KtlsKeyUsage;
use crate::connection::state::{ConnId, Connection};
use crate::engine::ShardEngine;

/// The TLS record layer of one connection after the handshake.
pub trait TlsRecordLayer: Send {
    /// Encrypts `plaintext` and appends the records to `ciphertext`.
    ///
    /// # Errors
    /// If the TLS session can no longer send.
    fn encrypt(&mut self, plaintext: &[u8], ciphertext: &mut Vec<u8>) -> io::Result<()>;

    /// Decrypts `bytes` into `plaintext`, and appends any TLS-level response (an alert or key update) to `ciphertext`.
    /// Returns `true` if the peer has sent `close_notify`.
    ///
    /// # Errors
    /// If a record is invalid or fails authentication.
    fn decrypt(&mut self, bytes: &[u8], plaintext: &mut Vec<u8>, ciphertext: &mut Vec<u8>) -> io::Result<bool>;

    /// Returns whether the keys are near their usage limit and cannot be renewed. Enough margin must remain for pending
    /// output and a close frame.
    fn is_exhausted(&self) -> bool;

    /// Appends a `close_notify` alert to `ciphertext`.
    fn close_notify(&mut self, ciphertext: &mut Vec<u8>);
}

/// TLS mode of a connection: none, userspace or kernel.
pub enum TlsMode {
    /// The connection does not use TLS.
    Plaintext,
    /// TLS records are encrypted and decrypted on the shard thread, by the given record layer.
    Userspace(Box<dyn TlsRecordLayer>),
    /// The kernel encrypts and decrypts the connection (kTLS); the keys are already installed on the socket.
    Kernel {
        /// Number of 16-byte cipher blocks that the TLS keys may still safely encrypt. Each TLS record counts as one
        /// extra block.
        blocks: u64,
    },
}

/// A drained ciphertext buffer with more capacity than this is freed.
const MAX_IDLE_BUFFER_BYTES: usize = 4 * 1024;

/// Ciphertext bytes at which a send batch is submitted, so that the whole batch is still in the CPU cache.
pub(crate) const MAX_CIPHERTEXT_BATCH_BYTES: usize = 192 * 1024;

/// A connection's TLS record layer and the ciphertext that its socket has not accepted yet.
pub(crate) struct UserspaceTlsConnection {
    cipher: Box<dyn TlsRecordLayer>,
    ciphertext: Vec<u8>,
    sent: usize,
}

impl UserspaceTlsConnection {
    pub(crate) fn new(cipher: Box<dyn TlsRecordLayer>) -> Self {
        Self { cipher, ciphertext: Vec::new(), sent: 0 }
    }

    /// Ciphertext waiting to be sent.
    pub(crate) fn pending(&self) -> &[u8] {
        &self.ciphertext[self.sent..]
    }

    /// Marks `sent_bytes` of the pending ciphertext as sent.
    pub(crate) fn advance(&mut self, sent_bytes: usize) {
        self.sent += sent_bytes;
        if self.sent >= self.ciphertext.len() {
            self.sent = 0;
            self.ciphertext.clear();
            if self.ciphertext.capacity() > MAX_IDLE_BUFFER_BYTES {
                self.ciphertext = Vec::new();
            }
        }
    }

    /// Encrypts `plaintext` and appends it to the connection's unsent TLS data. An encryption error is ignored here,
    /// because the next read detects the broken session.
    pub(crate) fn encrypt(&mut self, plaintext: &[u8]) {
        let _ = self.cipher.encrypt(plaintext, &mut self.ciphertext);
    }

    /// Encrypts onto the end of `batch` and returns the range written. No ciphertext may be pending.
    pub(crate) fn encrypt_into(&mut self, plaintext: &[u8], batch: &mut Vec<u8>) -> Range<usize> {
        debug_assert!(self.pending().is_empty(), "pending ciphertext must be sent first");
        let begin = batch.len();
        let _ = self.cipher.encrypt(plaintext, batch);
        begin..batch.len()
    }

    /// Buffers ciphertext that the socket did not accept, to be sent once it is writable again.
    pub(crate) fn buffer_unsent(&mut self, unsent: &[u8]) {
        self.ciphertext.extend_from_slice(unsent);
    }

    pub(crate) fn decrypt(&mut self, bytes: &[u8], plaintext: &mut Vec<u8>) -> io::Result<bool> {
        self.cipher.decrypt(bytes, plaintext, &mut self.ciphertext)
    }

    pub(crate) fn is_exhausted(&self) -> bool {
        self.cipher.is_exhausted()
    }

    pub(crate) fn close_notify(&mut self) {
        self.cipher.close_notify(&mut self.ciphertext);
    }
}

impl<S> ShardEngine<S> {
    /// Sets how a connection is encrypted from now on.
    pub(crate) fn set_tls_mode(&mut self, id: ConnId, encryption: TlsMode) {
        let Some(conn) = self.conn_mut(id) else { return };
        match encryption {
            TlsMode::Plaintext => {}
            TlsMode::Userspace(cipher) => {
                conn.tls = Some(Box::new(UserspaceTlsConnection::new(cipher)));
                self.counters.tls_shard_connections += 1;
            }
            TlsMode::Kernel { blocks } => {
                conn.ktls = Some(KtlsKeyUsage::new(blocks));
                self.counters.tls_kernel_connections += 1;
            }
        }
    }
}

/// Sends a TLS `close_notify` alert, best effort, so that the peer can distinguish the close from truncation.
pub(crate) fn send_close_notify<S>(conn: &mut Connection<S>) {
    let fd = conn.fd();
    if conn.ktls.is_some() {
        return super::ktls::close_notify(fd);
    }
    let Some(tls) = conn.tls.as_mut() else { return };
    // Add a `close_notify` alert only if no TLS data is pending, since that data may be a fatal alert, which takes its
    // place.
    if tls.pending().is_empty() {
        tls.close_notify();
    }
    let bytes = tls.pending();
    // SAFETY: pointer and length come from a live slice, and the descriptor is open.
    unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) };
    let length = bytes.len();
    tls.advance(length);
}

#[cfg(test)]
mod tests;
