//! Tests of the send path with userspace TLS.

use std::io::Read;
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use super::*;
use crate::connection::state::{ConnId, ConnectionPhase};
use crate::engine::{ShardEngine, ShardSettings, SubscriberBacklogLimits};

/// Test cipher whose records are `length, text XOR sequence number`, so lost, duplicated or reordered records decrypt
/// to garbage.
struct XorCipher(u8);

impl TlsRecordLayer for XorCipher {
    fn encrypt(&mut self, plain: &[u8], ciphertext: &mut Vec<u8>) -> io::Result<()> {
        ciphertext.extend_from_slice(&(plain.len() as u32).to_le_bytes());
        ciphertext.extend(plain.iter().map(|byte| byte ^ self.0));
        self.0 = self.0.wrapping_add(1);
        Ok(())
    }

    fn decrypt(&mut self, _: &[u8], _: &mut Vec<u8>, _: &mut Vec<u8>) -> io::Result<bool> {
        Ok(false)
    }

    fn is_exhausted(&self) -> bool {
        false
    }

    fn close_notify(&mut self, _: &mut Vec<u8>) {}
}

/// Identity cipher whose keys are exhausted after the given number of records.
struct ExpiringCipher(u8);

impl TlsRecordLayer for ExpiringCipher {
    fn encrypt(&mut self, plain: &[u8], ciphertext: &mut Vec<u8>) -> io::Result<()> {
        ciphertext.extend_from_slice(plain);
        self.0 = self.0.saturating_sub(1);
        Ok(())
    }

    fn decrypt(&mut self, _: &[u8], _: &mut Vec<u8>, _: &mut Vec<u8>) -> io::Result<bool> {
        Ok(false)
    }

    fn is_exhausted(&self) -> bool {
        self.0 == 0
    }

    fn close_notify(&mut self, _: &mut Vec<u8>) {}
}

fn decrypt_all(mut ciphertext: &[u8]) -> Vec<u8> {
    let (mut plain, mut number) = (Vec::new(), 0u8);
    while let Some((length, rest)) = ciphertext.split_first_chunk() {
        let (text, rest) = rest.split_at(u32::from_le_bytes(*length) as usize);
        plain.extend(text.iter().map(|byte| byte ^ number));
        (ciphertext, number) = (rest, number.wrapping_add(1));
    }
    plain
}

/// Builds a test frame: a source tag, a pseudo-random length and filler bytes.
fn frame(of: u8, number: u32) -> Vec<u8> {
    let length = 7 + number.wrapping_mul(2_654_435_761) % 3_000;
    let mut out = vec![of];
    out.extend_from_slice(&length.to_le_bytes());
    out.resize(5 + length as usize, number as u8);
    out
}

fn frames_of(of: u8, mut bytes: &[u8]) -> Vec<Vec<u8>> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let length = u32::from_le_bytes([bytes[1], bytes[2], bytes[3], bytes[4]]) as usize;
        let (frame, rest) = bytes.split_at(5 + length);
        found.extend((frame[0] == of).then(|| frame.to_vec()));
        bytes = rest;
    }
    found
}

struct TestSubscriber {
    id: ConnId,
    socket: UnixStream,
    received: Vec<u8>,
}

impl TestSubscriber {
    fn read(&mut self, max_bytes: usize) {
        let mut bytes = vec![0; max_bytes];
        while let Ok(count @ 1..) = self.socket.read(&mut bytes) {
            self.received.extend_from_slice(&bytes[..count]);
        }
    }
}

/// Mimics the shard's handling of a blocked socket that becomes writable.
fn write(engine: &mut ShardEngine<()>, id: ConnId) {
    let Some(conn) = engine.conn(id).filter(|conn| conn.blocked) else { return };
    let fd = conn.fd();
    let sent = engine.with_next_bytes(id, |bytes| {
        // SAFETY: pointer and length come from a live slice, and the descriptor is open.
        unsafe { libc::send(fd, bytes.as_ptr().cast(), bytes.len(), libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL) }
    });
    match sent.map(usize::try_from) {
        None => engine.unblock(id, 0),
        Some(Ok(taken)) => engine.unblock(id, taken),
        Some(Err(_)) => {}
    }
}

/// Whether all of a subscriber's output has been written to its socket.
fn is_fully_sent(engine: &ShardEngine<()>, id: ConnId) -> bool {
    let conn = engine.conn(id).unwrap();
    let (feed, slot) = conn.subscription.unwrap();
    let feed = &engine.feeds[feed as usize];
    conn.is_idle() && !conn.blocked && feed.slots[slot as usize].position == feed.ring.end()
}

#[test]
fn feed_and_private_frames_stay_ordered_across_short_writes() {
    const OF_FEED: u8 = 1;
    const OWN: u8 = 2;
    let mut engine = ShardEngine::<()>::new(ShardSettings::default()).unwrap();
    let feed =
        engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: usize::MAX, max_backlog_bytes: u64::MAX });
    let mut peers: Vec<TestSubscriber> = (0..9)
        .map(|number| {
            let (near, far) = UnixStream::pair().unwrap();
            // Vary the send buffer size so that some writes are short.
            socket2::SockRef::from(&near).set_send_buffer_size([4 << 10, 40 << 10, 1 << 20][number % 3]).unwrap();
            far.set_nonblocking(true).unwrap();
            let id = engine.insert(near.into());
            let conn = engine.conn_mut(id).unwrap();
            conn.phase = ConnectionPhase::Open;
            conn.tls = Some(Box::new(UserspaceTlsConnection::new(Box::new(XorCipher(0)))));
            engine.subscribe(id, feed, false);
            TestSubscriber { id, socket: far, received: Vec::new() }
        })
        .collect();
    let mut own = vec![Vec::new(); peers.len()];
    let mut published = Vec::new();
    for round in 0..60u32 {
        let (mut bytes, mut ends) = (Vec::new(), Vec::new());
        for number in 0..1 + round % 80 {
            let frame = frame(OF_FEED, round * 100 + number);
            bytes.extend_from_slice(&frame);
            ends.push(bytes.len() as u32);
            published.push(frame);
        }
        assert!(engine.append(feed, &bytes, &ends).is_empty());
        for (index, peer) in peers.iter_mut().enumerate() {
            if (round as usize + index).is_multiple_of(4) {
                let frame = frame(OWN, round);
                engine.queue(peer.id, frame.clone());
                own[index].push(frame);
            }
        }
        engine.flush(Instant::now() + Duration::from_secs(1), None).unwrap();
        for (index, peer) in peers.iter_mut().enumerate() {
            if (round as usize + index).is_multiple_of(3) {
                peer.read(3_000 * (index + 1));
                write(&mut engine, peer.id);
            }
        }
        assert!(engine.ciphertext.capacity() <= 1 << 20, "{}", engine.ciphertext.capacity());
    }
    let until = Instant::now() + Duration::from_secs(60);
    while peers.iter().any(|peer| !is_fully_sent(&engine, peer.id)) {
        assert!(Instant::now() < until, "output is still pending");
        engine.flush(Instant::now() + Duration::from_secs(1), None).unwrap();
        for peer in &mut peers {
            peer.read(1 << 16);
            write(&mut engine, peer.id);
        }
    }
    peers.iter_mut().for_each(|peer| peer.read(1 << 16));
    for (peer, own) in peers.iter().zip(&own) {
        let plain = decrypt_all(&peer.received);
        assert_eq!(frames_of(OF_FEED, &plain), published);
        assert_eq!(frames_of(OWN, &plain), *own);
        let kept = engine.conn(peer.id).and_then(|conn| conn.tls.as_ref()).unwrap();
        assert!(kept.pending().is_empty() && kept.ciphertext.capacity() <= MAX_IDLE_BUFFER_BYTES);
    }
}

#[test]
fn exhausted_keys_close_connection_with_1012() {
    for is_own in [false, true] {
        let mut engine = ShardEngine::<()>::new(ShardSettings::default()).unwrap();
        let feed =
            engine.create_feed(SubscriberBacklogLimits { max_backlog_frames: usize::MAX, max_backlog_bytes: u64::MAX });
        let (near, socket) = UnixStream::pair().unwrap();
        socket.set_nonblocking(true).unwrap();
        let mut peer = TestSubscriber { id: engine.insert(near.into()), socket, received: Vec::new() };
        engine.conn_mut(peer.id).unwrap().phase = ConnectionPhase::Open;
        engine.set_tls_mode(peer.id, TlsMode::Userspace(Box::new(ExpiringCipher(3))));
        engine.subscribe(peer.id, feed, false);
        for _ in 0..5 {
            match is_own {
                true => engine.queue(peer.id, b"row".to_vec()),
                false => assert!(engine.append(feed, b"row", &[3]).is_empty()),
            }
            engine.flush(Instant::now() + Duration::from_secs(1), None).unwrap();
        }
        peer.read(100);
        assert_eq!(peer.received, b"rowrowrow\x88\x0e\x03\xf4keys used up", "{is_own}");
    }
}
