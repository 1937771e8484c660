//! A Unix socket that receives the files of rings. A publisher's output goes to its pipe instead.

use std::collections::VecDeque;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use streamcast_ring::{PipeWriter, SharedMapping, receive_with_file, send_with_file};
use tokio::io::{AsyncWrite as _, Interest, ReadBuf};
use tokio::net::UnixStream;

pub(crate) struct RingSocket {
    pub(crate) stream: UnixStream,
    /// The files that have arrived, in the order of their notices.
    pub(crate) files: VecDeque<OwnedFd>,
    pipe: Option<PipeWriter>,
    /// The task that waits for room in the pipe. Any input wakes it, because it may contain the broker's pong.
    blocked_writer: Option<Waker>,
}

impl RingSocket {
    pub(crate) fn new(stream: UnixStream) -> Self {
        Self { stream, files: VecDeque::new(), pipe: None, blocked_writer: None }
    }

    /// Sends all further output through the pipe that came with the upgrade. Without one, the socket stays in use.
    pub(crate) fn use_pipe(&mut self) {
        self.pipe = self.files.pop_front().and_then(|file| SharedMapping::writable(file).ok()).map(PipeWriter::new);
    }

    pub(crate) fn poll_read(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(cx))?;
            let receive = || receive_with_file(&self.stream, buffer.initialize_unfilled());
            match self.stream.try_io(Interest::READABLE, receive) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => {
                    let (count, file) = received?;
                    self.files.extend(file);
                    self.blocked_writer.take().into_iter().for_each(Waker::wake);
                    buffer.advance(count);
                    return Poll::Ready(Ok(()));
                }
            }
        }
    }

    /// The broker announces room in a full pipe with a pong, so the caller must also wait for input.
    pub(crate) fn poll_write(&mut self, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Some(pipe) = &mut self.pipe else { return Pin::new(&mut self.stream).poll_write(cx, bytes) };
        let count = pipe.write(bytes);
        if pipe.take_wakeup() {
            // A full socket wakes the broker too, and the read side reports a closed one.
            let _ = send_with_file(&self.stream, &[0], None);
        }
        if count == 0 && !bytes.is_empty() {
            self.blocked_writer = Some(cx.waker().clone());
            return Poll::Pending;
        }
        Poll::Ready(Ok(count))
    }
}
