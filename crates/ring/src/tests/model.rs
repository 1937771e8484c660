//! Checks the protocols under the interleavings and weak memory behaviours that loom explores.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use loom::sync::atomic::AtomicU64;
use loom::thread;

use crate::words::HEADER_WORDS;
use crate::{BroadcastReader, BroadcastWriter, Overrun, PipeReader, PipeWriter, Word};

/// A word of loom. Without `HAS_FENCES` it skips the fences, which a check must notice.
struct Modelled<const HAS_FENCES: bool>(AtomicU64);

impl<const HAS_FENCES: bool> Word for Modelled<HAS_FENCES> {
    fn load(&self, order: Ordering) -> u64 {
        self.0.load(order)
    }

    fn store(&self, value: u64, order: Ordering) {
        self.0.store(value, order);
    }

    fn swap(&self, value: u64, order: Ordering) -> u64 {
        self.0.swap(value, order)
    }

    fn fence(order: Ordering) {
        if HAS_FENCES {
            loom::sync::atomic::fence(order);
        }
    }
}

fn memory<const HAS_FENCES: bool>(words: usize) -> Arc<[Modelled<HAS_FENCES>]> {
    (0..HEADER_WORDS + words).map(|_| Modelled(AtomicU64::new(0))).collect()
}

/// Every byte differs, so a stale, early or torn one is noticed.
fn stream(bytes: u8) -> Vec<u8> {
    (1..=bytes).collect()
}

/// Messages of 11 bytes share words and wrap around a ring of 16.
fn check_broadcast<const HAS_FENCES: bool>() {
    loom::model(|| {
        let memory = memory::<HAS_FENCES>(2);
        let (mut writer, mut reader) = (BroadcastWriter::new(Arc::clone(&memory)), BroadcastReader::new(memory, 0));
        let writing = thread::spawn(move || {
            for message in stream(22).chunks(11) {
                writer.write(message);
                writer.publish(1);
            }
        });
        let mut received = Vec::new();
        let outcomes = [(); 2].map(|()| reader.read(&mut received, 16));
        assert!(stream(22).starts_with(&received), "torn: {received:?}");
        writing.join().unwrap();
        let last = reader.read(&mut received, 16);
        assert!(outcomes.iter().all(Result::is_ok) || last == Err(Overrun), "an overrun is permanent");
        assert!(last == Err(Overrun) || received == stream(22));
    });
}

/// Each side writes or reads until it has finished or may sleep. Both must not end up asleep without a wakeup.
fn check_pipe<const HAS_FENCES: bool>() {
    loom::model(|| {
        let memory = memory::<HAS_FENCES>(1);
        let (mut writer, mut reader) = (PipeWriter::new(Arc::clone(&memory)), PipeReader::new(memory));
        let writing = thread::spawn(move || {
            let (mut sent, mut has_woken) = (0, false);
            while sent < 11
                && let count @ 1.. = writer.write(&stream(11)[sent..])
            {
                sent += count;
                has_woken |= writer.take_wakeup();
            }
            (sent, has_woken)
        });
        let mut buffer = [0; 11];
        let count = reader.read(&mut buffer).unwrap();
        let (wakes_writer, sleeps) = (reader.take_wakeup(), reader.prepare_sleep());
        let (sent, wakes_reader) = writing.join().unwrap();
        assert!(!sleeps || sent == count || wakes_reader, "torn: the reader misses its wakeup");
        assert!(sent == 11 || count == 0 || wakes_writer, "torn: the writer misses its wakeup");
        let rest = reader.read(&mut buffer[count..]).unwrap();
        assert_eq!(buffer[..count + rest], stream(11)[..sent], "torn");
    });
}

#[test]
fn a_broadcast_reader_gets_a_prefix_of_the_bytes_or_an_overrun() {
    check_broadcast::<true>();
}

#[test]
fn a_pipe_loses_neither_bytes_nor_wakeups() {
    check_pipe::<true>();
}

#[test]
#[should_panic(expected = "torn")]
fn the_check_of_the_broadcast_ring_fails_without_fences() {
    check_broadcast::<false>();
}

#[test]
#[should_panic(expected = "torn")]
fn the_check_of_the_pipe_fails_without_fences() {
    check_pipe::<false>();
}
