//! Kernel TLS (kTLS) connections.
//!
//! The shard reads and writes plaintext, so feeds use the same send path as without TLS. This module handles the rest:
//! alerts, key updates and key usage limits.

use std::io;
use std::mem::{size_of, zeroed};
use std::os::fd::RawFd;

use crate::connection::state::ConnId;
use crate::engine::ShardEngine;

/// TLS record content types (RFC 8446 section 5.1).
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const DATA: u8 = 23;

/// Body of the `close_notify` alert: level warning, description 0.
const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// Maximum plaintext bytes per TLS record.
const RECORD_BYTES: u64 = 16 * 1024;

/// Close code and reasons for a connection whose keys cannot be used further (docs/reference/protocol.md, "Close
/// codes"). Reconnecting negotiates new keys.
const CLOSE_CODE: u16 = 1012;
const KEYS_EXHAUSTED_REASON: &str = "keys used up";
const KEYS_CHANGED_REASON: &str = "keys changed";

/// Remaining usage allowance of a kTLS connection's keys.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KtlsKeyUsage {
    /// Number of 16-byte cipher blocks that the kTLS keys may still encrypt before they reach their usage limit.
    blocks: u64,
    /// The peer has sent a key update, so its records can no longer be decrypted.
    pub(crate) changed: bool,
}

impl KtlsKeyUsage {
    /// Starts tracking kTLS keys that may encrypt `blocks` more 16-byte cipher blocks. Each TLS record counts as one
    /// extra block.
    pub(crate) fn new(blocks: u64) -> Self {
        Self { blocks, changed: false }
    }

    /// Counts a send of `bytes` against the kTLS keys' usage limit. Returns `true` if the limit is reached.
    pub(crate) fn spend(&mut self, bytes: usize) -> bool {
        let bytes = bytes as u64;
        self.blocks = self.blocks.saturating_sub(bytes.div_ceil(16) + bytes.div_ceil(RECORD_BYTES));
        self.blocks == 0
    }
}

impl<S> ShardEngine<S> {
    /// Counts `bytes` sent against a kTLS connection's key usage limit. Closes a TLS connection of either kind whose
    /// keys have reached their limit.
    pub(crate) fn charge_key_usage(&mut self, id: ConnId, bytes: usize) {
        let Some(conn) = self.conn_mut(id) else { return };
        if conn.ktls.as_mut().is_some_and(|keys| keys.spend(bytes))
            || conn.tls.as_ref().is_some_and(|tls| tls.is_exhausted())
        {
            self.close(id, CLOSE_CODE, KEYS_EXHAUSTED_REASON);
        }
    }

    /// Closes a kTLS connection after a key update from the peer. Input can no longer be decrypted, but output still
    /// works.
    pub(crate) fn on_peer_key_update(&mut self, id: ConnId) {
        let Some(conn) = self.conn_mut(id) else { return };
        conn.discards_input = true;
        if let Some(keys) = conn.ktls.as_mut() {
            keys.changed = true;
        }
        self.close(id, CLOSE_CODE, KEYS_CHANGED_REASON);
    }
}

/// Result of one read from a socket, by TLS record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReceivedTlsRecord {
    /// The read returned this many bytes of application data; zero means EOF.
    Data(usize),
    /// A TLS alert: `close_notify` or an error.
    Alert,
    /// A handshake message, usually a key update. Later records cannot be decrypted.
    Handshake,
    /// The kTLS read returned a record that is not application data, an alert or a handshake message.
    Other,
}

/// Aligned storage for one control message with a one-byte payload.
#[repr(C)]
union CmsgBuffer {
    header: libc::cmsghdr,
    bytes: [u8; 32],
}

/// Reads application data or one non-data record, without blocking.
pub(crate) fn receive_record(fd: RawFd, buffer: &mut [u8]) -> io::Result<ReceivedTlsRecord> {
    let mut part = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
    let mut control = CmsgBuffer { bytes: [0; 32] };
    // SAFETY: an all-zero `msghdr` is valid.
    let mut message: libc::msghdr = unsafe { zeroed() };
    message.msg_iov = &mut part;
    message.msg_iovlen = 1;
    message.msg_control = (&raw mut control).cast();
    message.msg_controllen = size_of::<CmsgBuffer>() as _;
    // SAFETY: `message` points to live buffers with their correct lengths.
    let count = unsafe { libc::recvmsg(fd, &mut message, libc::MSG_DONTWAIT) };
    let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
    // SAFETY: `recvmsg` wrote a valid control message list to `control` and set its length.
    let kind = unsafe {
        let found = libc::CMSG_FIRSTHDR(&message);
        let known =
            !found.is_null() && (*found).cmsg_level == libc::SOL_TLS && (*found).cmsg_type == libc::TLS_GET_RECORD_TYPE;
        if known { *libc::CMSG_DATA(found) } else { DATA }
    };
    Ok(match kind {
        DATA => ReceivedTlsRecord::Data(count),
        ALERT => ReceivedTlsRecord::Alert,
        HANDSHAKE => ReceivedTlsRecord::Handshake,
        _ => ReceivedTlsRecord::Other,
    })
}

/// Sends a `close_notify` alert through kTLS, best effort.
pub(crate) fn close_notify(fd: RawFd) {
    let mut alert = CLOSE_NOTIFY;
    let mut part = libc::iovec { iov_base: alert.as_mut_ptr().cast(), iov_len: alert.len() };
    let mut control = CmsgBuffer { bytes: [0; 32] };
    // SAFETY: an all-zero `msghdr` is valid, and `control` is large enough for a header and one byte.
    unsafe {
        let mut message: libc::msghdr = zeroed();
        message.msg_iov = &mut part;
        message.msg_iovlen = 1;
        message.msg_control = (&raw mut control).cast();
        message.msg_controllen = libc::CMSG_SPACE(1) as _;
        let kind = libc::CMSG_FIRSTHDR(&message);
        (*kind).cmsg_level = libc::SOL_TLS;
        (*kind).cmsg_type = libc::TLS_SET_RECORD_TYPE;
        (*kind).cmsg_len = libc::CMSG_LEN(1) as _;
        *libc::CMSG_DATA(kind) = ALERT;
        libc::sendmsg(fd, &message, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::fd::AsRawFd;
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::connection::state::ConnectionPhase;
    use crate::engine::{FeedId, ShardSettings, SubscriberBacklogLimits};
    use crate::test_support::{flush, pair};
    use crate::tls::cipher::TlsMode;

    struct TestSubscriber {
        id: ConnId,
        socket: UnixStream,
    }

    impl TestSubscriber {
        fn subscribed(engine: &mut ShardEngine<()>, feed: FeedId, encryption: TlsMode) -> Self {
            let (near, socket) = UnixStream::pair().unwrap();
            socket.set_nonblocking(true).unwrap();
            let id = engine.insert(near.into());
            engine.conn_mut(id).unwrap().phase = ConnectionPhase::Open;
            engine.set_tls_mode(id, encryption);
            engine.subscribe(id, feed, false);
            Self { id, socket }
        }

        fn read_all(&mut self) -> Vec<u8> {
            let mut received = Vec::new();
            // The read always ends with `WouldBlock`.
            let _ = self.socket.read_to_end(&mut received);
            received
        }
    }

    fn engine() -> (ShardEngine<()>, FeedId) {
        let mut engine = ShardEngine::new(ShardSettings::default()).unwrap();
        let feed =
            engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: usize::MAX, max_backlog_bytes: u64::MAX });
        (engine, feed)
    }

    fn close(reason: &str) -> Vec<u8> {
        [&[0x88, 2 + reason.len() as u8, 0x03, 0xf4], reason.as_bytes()].concat()
    }

    #[test]
    fn key_exhaustion_closes_only_affected_connection() {
        let (mut engine, feed) = engine();
        let mut clear = TestSubscriber::subscribed(&mut engine, feed, TlsMode::Plaintext);
        let mut short = TestSubscriber::subscribed(&mut engine, feed, TlsMode::Kernel { blocks: 30 });
        let mut long = TestSubscriber::subscribed(&mut engine, feed, TlsMode::Kernel { blocks: u64::MAX });
        let mut own = TestSubscriber::subscribed(&mut engine, feed, TlsMode::Kernel { blocks: 70 });
        assert_eq!(engine.counters.tls_kernel_connections, 3);
        for _ in 0..5 {
            assert!(engine.append(feed, &[b'x'; 160], &[160]).is_empty());
            flush(&mut engine);
        }
        // Each send costs ten blocks plus one for the record.
        assert_eq!(short.read_all(), [&[b'x'; 3 * 160][..], &close(KEYS_EXHAUSTED_REASON)].concat());
        assert_eq!(own.read_all(), [b'x'; 5 * 160]);
        engine.queue(own.id, vec![b'o'; 300]);
        flush(&mut engine);
        assert_eq!(own.read_all(), [&[b'o'; 300][..], &close(KEYS_EXHAUSTED_REASON)].concat());
        for peer in [&mut clear, &mut long] {
            assert_eq!(peer.read_all(), [b'x'; 5 * 160]);
        }
        for peer in [&clear, &short, &long, &own] {
            engine.abort(peer.id);
        }
        assert_eq!(engine.counters.tls_kernel_connections, 0);
    }

    #[test]
    fn peer_key_update_closes_with_1012() {
        let (mut engine, feed) = engine();
        let mut peer = TestSubscriber::subscribed(&mut engine, feed, TlsMode::Kernel { blocks: u64::MAX });
        engine.on_peer_key_update(peer.id);
        flush(&mut engine);
        let conn = engine.conn(peer.id).unwrap();
        assert!(conn.discards_input && conn.ktls.is_some_and(|keys| keys.changed));
        // A Unix socket may deliver the alert that follows as ordinary bytes.
        assert!(peer.read_all().starts_with(&close(KEYS_CHANGED_REASON)));
    }

    #[test]
    fn key_usage_counts_blocks_and_records() {
        let mut keys = KtlsKeyUsage::new(3 + 2 * 1_025);
        assert!(!keys.spend(0) && !keys.spend(1) && !keys.spend(2 * 16_384));
        assert!(keys.spend(1));
        assert!(keys.spend(0));
        let mut endless = KtlsKeyUsage::new(u64::MAX);
        assert!(!endless.spend(usize::MAX));
    }

    /// Without kTLS the kernel reports no record type, so all input counts as data.
    #[test]
    fn socket_without_ktls_yields_data() {
        let (server, mut client) = pair();
        let mut buffer = [0; 16];
        let waits = receive_record(server.as_raw_fd(), &mut buffer).unwrap_err();
        assert_eq!(waits.kind(), io::ErrorKind::WouldBlock);
        client.write_all(b"frame").unwrap();
        while receive_record(server.as_raw_fd(), &mut buffer).is_err() {}
        assert_eq!(&buffer[..5], b"frame");
        drop(client);
        while receive_record(server.as_raw_fd(), &mut buffer).is_err() {}
        assert_eq!(receive_record(server.as_raw_fd(), &mut buffer).unwrap(), ReceivedTlsRecord::Data(0));
    }

    /// A socket without kTLS sends the alert as data or rejects it. The call must not block or raise `SIGPIPE`.
    #[test]
    fn close_notify_without_ktls_is_harmless() {
        let (server, mut client) = pair();
        close_notify(server.as_raw_fd());
        server.shutdown(std::net::Shutdown::Both).unwrap();
        close_notify(server.as_raw_fd());
        drop(server);
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).unwrap();
        assert!(rest.is_empty() || rest == CLOSE_NOTIFY);
    }
}
