//! Checks the rings in real memory files, against a vector as the model.

use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::atomic::Ordering::Relaxed;

use proptest::prelude::*;

use crate::{BroadcastReader, Overrun, PipeWriter, RingAllocator, SharedMapping, receive_with_file, send_with_file};

const CAPACITY: usize = 256;

/// Bytes to write, and how many to read afterwards.
fn steps() -> impl Strategy<Value = Vec<(Vec<u8>, usize)>> {
    prop::collection::vec((prop::collection::vec(any::<u8>(), 0..100), 0_usize..150), 1..40)
}

proptest! {
    #[test]
    fn a_reader_is_overrun_only_when_it_is_a_ring_behind(steps in steps()) {
        let (mut writer, file) = RingAllocator::new(1024).broadcast(CAPACITY as u64).unwrap();
        let mut reader = BroadcastReader::new(SharedMapping::read_only(&file).unwrap(), 0);
        let (mut written, mut received) = (Vec::new(), Vec::new());
        for (bytes, limit) in steps {
            writer.write(&bytes);
            writer.publish(1);
            written.extend(bytes);
            let behind = written.len() - received.len();
            match reader.read(&mut received, limit) {
                Ok(count) => prop_assert!(count == behind.min(limit) && behind <= CAPACITY),
                Err(Overrun) => prop_assert!(behind > CAPACITY - CAPACITY / 32),
            }
            prop_assert!(written.starts_with(&received));
        }
    }

    #[test]
    fn a_pipe_holds_its_capacity_in_order(steps in steps()) {
        let (mut reader, file) = RingAllocator::new(1024).pipe(CAPACITY as u64).unwrap();
        let (mut writer, mut unread) = (PipeWriter::new(SharedMapping::writable(&file).unwrap()), Vec::<u8>::new());
        for (bytes, limit) in steps {
            let count = writer.write(&bytes);
            prop_assert_eq!(count, bytes.len().min(CAPACITY - unread.len()));
            unread.extend(&bytes[..count]);
            let mut buffer = vec![0; limit];
            let count = reader.read(&mut buffer).unwrap();
            prop_assert_eq!(&buffer[..count], unread.drain(..limit.min(unread.len())).collect::<Vec<_>>());
        }
    }

    #[test]
    fn garbage_in_a_pipe_is_bytes_or_an_error(
        garbage in prop::collection::vec((0_usize..64, prop_oneof![any::<u64>(), 0_u64..600]), 1..100),
    ) {
        let (mut reader, file) = RingAllocator::new(1024).pipe(CAPACITY as u64).unwrap();
        let memory = SharedMapping::writable(&file).unwrap();
        for (index, value) in garbage {
            memory[index / 2].store(value, Relaxed);
            prop_assert!(reader.read(&mut [0; 1024]).unwrap_or(0) <= CAPACITY);
        }
    }
}

#[test]
fn withdrawn_bytes_fail_only_the_readers_that_lack_them() {
    let (mut writer, file) = RingAllocator::new(1024).broadcast(CAPACITY as u64).unwrap();
    writer.write(b"secret");
    writer.withdraw(6);
    writer.write(b"next");
    writer.publish(2);
    let read =
        |position| BroadcastReader::new(SharedMapping::read_only(&file).unwrap(), position).read(&mut vec![], 99);
    assert_eq!([read(5), read(6)], [Err(Overrun), Ok(4)]);
}

#[test]
fn a_ring_counts_until_its_last_holder_drops_it() {
    let (mut allocator, (ours, theirs)) = (RingAllocator::new(4096), UnixStream::pair().unwrap());
    let (writer, file) = allocator.broadcast(4096).unwrap();
    assert_eq!(send_with_file(&ours, b"x", Some(file.as_fd())).unwrap(), 1);
    drop((writer, file));
    assert_eq!(allocator.pipe(8).unwrap_err().kind(), ErrorKind::QuotaExceeded, "the file is in the socket");
    let file = receive_with_file(&theirs, &mut [0; 8]).unwrap().1.unwrap();
    assert_eq!(SharedMapping::writable(&file).unwrap_err().kind(), ErrorKind::PermissionDenied);
    let memory = SharedMapping::read_only(file).unwrap();
    assert_eq!(allocator.used_bytes(), 4096, "the file is mapped");
    drop(memory);
    assert_eq!(allocator.used_bytes(), 0);
}
