//! Relays a WebSocket between a client and another node, and closes it with code 1013 if that node is lost.

use std::io;
use std::time::Duration;

use streamcast_proto::WebSocketCloseReason;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy, sink, split};
use tokio::time::{sleep, timeout};

/// Free space for each read from the other node, in bytes.
const READ_BYTES: usize = 8 << 10;

/// Frames up to this size are passed on only when complete, so that a close frame can follow whenever the node is lost.
const MAX_HELD_FRAME_BYTES: u64 = 64 << 10;

/// Time allowed for each step of closing a tunnel.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

const CLOSE_OPCODE: u8 = 8;

/// Relays bytes both ways until either side closes or `ended` gives a reason to close. Calls `on_failure` if the node was
/// lost or sent close code 1013.
pub(super) async fn relay<C, U>(
    client: C,
    upstream: U,
    ended: impl Future<Output = WebSocketCloseReason>,
    on_failure: impl FnOnce(),
) where
    C: AsyncRead + AsyncWrite,
    U: AsyncRead + AsyncWrite,
{
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (split(client), split(upstream));
    let (mut frames, mut has_client_closed) = (FrameRelay::default(), false);
    let upload = async {
        // Errors are ignored, because the tunnel ends in any case. The node's last frames may still be on the way.
        let _ = copy(&mut from_client, &mut to_node).await;
        has_client_closed = true;
        let _ = timeout(CLOSE_TIMEOUT, to_node.shutdown()).await;
        sleep(CLOSE_TIMEOUT).await;
    };
    let download = async {
        while frames.receive(&mut from_node).await {
            frames.send(&mut to_client).await?;
        }
        io::Result::Ok(())
    };
    let lost = WebSocketCloseReason::LeaderUnavailable;
    let (close, is_node_closed) = tokio::select! {
        reason = ended => (reason, false),
        () = upload => (lost.clone(), false),
        result = download => (lost.clone(), result.is_ok()),
    };
    if frames.close_code.map_or(is_node_closed && !has_client_closed, |code| code == lost.code()) {
        on_failure();
    }
    frames.is_closing = true;
    let finish = async {
        frames.send(&mut to_client).await?;
        while frames.remaining_bytes > 0 && frames.receive(&mut from_node).await {
            frames.send(&mut to_client).await?;
        }
        if frames.remaining_bytes == 0 && frames.close_code.is_none() {
            to_client.write_all(&close.frame()).await?;
        }
        to_client.shutdown().await
    };
    // Discard the client's input until it closes. Unread input would cause a reset, which can destroy the close frame.
    let mut discarded = sink();
    let finish = timeout(CLOSE_TIMEOUT, async { tokio::join!(finish, copy(&mut from_client, &mut discarded)) });
    let _ = finish.await;
}

/// Buffers the frames from the node to the client, and tracks their boundaries. Its methods are cancel-safe.
#[derive(Default)]
struct FrameRelay {
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that may be sent.
    released_bytes: usize,
    /// Bytes still missing of a frame whose start was released.
    remaining_bytes: u64,
    /// The code of the close frame that was released, or 0 if it had none.
    close_code: Option<u16>,
    /// If true, no further frame is begun.
    is_closing: bool,
}

impl FrameRelay {
    /// Reads once. Returns false if the connection has ended.
    async fn receive(&mut self, node: &mut (impl AsyncRead + Unpin)) -> bool {
        self.buffer.reserve(READ_BYTES);
        let is_open = node.read_buf(&mut self.buffer).await.is_ok_and(|count| count > 0);
        self.release();
        is_open
    }

    fn release(&mut self) {
        loop {
            let rest = &self.buffer[self.released_bytes..];
            if self.remaining_bytes == 0 {
                let Some(length) = frame_length(rest).filter(|_| !self.is_closing) else { return };
                if length > rest.len() as u64 && length <= MAX_HELD_FRAME_BYTES {
                    return;
                }
                if let [first, payload_length, payload @ ..] = rest
                    && first & 0x0f == CLOSE_OPCODE
                {
                    let code = payload.first_chunk().filter(|_| *payload_length >= 2);
                    self.close_code = Some(code.map_or(0, |code| u16::from_be_bytes(*code)));
                }
                self.remaining_bytes = length;
            }
            let count = self.remaining_bytes.min(rest.len() as u64);
            self.released_bytes += count as usize;
            self.remaining_bytes -= count;
            if self.remaining_bytes > 0 {
                return;
            }
        }
    }

    async fn send(&mut self, client: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        while self.released_bytes > 0 {
            let count = client.write(&self.buffer[..self.released_bytes]).await?;
            if count == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            self.buffer.drain(..count);
            self.released_bytes -= count;
        }
        client.flush().await
    }
}

/// Returns the length of the unmasked frame at the start of `bytes`, including its header (RFC 6455 section 5.2), or
/// `None` if the header is incomplete.
fn frame_length(bytes: &[u8]) -> Option<u64> {
    let ([_, length], rest) = bytes.split_first_chunk()?;
    Some(match length & 0x7f {
        126 => 4 + u64::from(u16::from_be_bytes(*rest.first_chunk()?)),
        127 => u64::from_be_bytes(*rest.first_chunk()?).saturating_add(10),
        length => 2 + u64::from(length),
    })
}

#[cfg(test)]
mod tests {
    use tokio::io::duplex;
    use tokio::sync::oneshot;

    use super::*;

    fn frame(payload_bytes: usize) -> Vec<u8> {
        let header = match payload_bytes {
            ..126 => vec![0x82, payload_bytes as u8],
            126..65_536 => [&[0x82, 126][..], &(payload_bytes as u16).to_be_bytes()].concat(),
            _ => [&[0x82, 127][..], &(payload_bytes as u64).to_be_bytes()].concat(),
        };
        // Each payload byte would be the start of a close frame if a boundary were misplaced.
        [header, vec![0x88; payload_bytes]].concat()
    }

    fn close() -> Vec<u8> {
        WebSocketCloseReason::LeaderUnavailable.frame()
    }

    /// Returns what the client receives from a node that sends `sent` and disconnects, and whether that is a failure.
    async fn received(sent: &[u8], chunk_bytes: usize) -> (Vec<u8>, bool) {
        let ((mut client, near), (far, mut node)) = (duplex(chunk_bytes), duplex(chunk_bytes));
        let (mut bytes, mut has_failed) = (Vec::new(), false);
        tokio::join!(
            relay(near, far, std::future::pending(), || has_failed = true),
            async move { node.write_all(sent).await.unwrap() },
            async {
                client.read_to_end(&mut bytes).await.unwrap();
                drop(client);
            }
        );
        (bytes, has_failed)
    }

    #[tokio::test]
    async fn lost_node_becomes_a_close_frame_after_the_last_complete_frame() {
        let complete = [frame(0), frame(125), frame(126), frame(70_000), frame(3)].concat();
        for chunk_bytes in [3, 1_000, 1 << 20] {
            for cut in [0, 1, 3, 4, 200] {
                let sent = [&complete, &frame(300)[..cut]].concat();
                assert!(received(&sent, chunk_bytes).await == ([complete.clone(), close()].concat(), true));
            }
        }
    }

    #[tokio::test]
    async fn no_close_frame_is_added_inside_a_frame_or_after_a_close() {
        let cut = &frame(70_000)[..100];
        assert_eq!(received(cut, 64).await, (cut.to_vec(), true));
        let normal = WebSocketCloseReason::UntilReached.frame();
        assert_eq!(received(&normal, 1).await, (normal, false));
        assert_eq!(received(&close(), 1).await, (close(), true));
    }

    #[tokio::test]
    async fn frame_in_progress_is_completed_before_the_close() {
        let ((mut client, near), (far, mut node)) = (duplex(1 << 20), duplex(1 << 20));
        let ((end, ended), large) = (oneshot::channel::<()>(), frame(70_000));
        let ended = futures_util::FutureExt::map(ended, |_| WebSocketCloseReason::LeaderUnavailable);
        let relaying = tokio::spawn(relay(near, far, ended, || ()));
        node.write_all(&large[..100]).await.unwrap();
        client.read_exact(&mut [0; 100]).await.unwrap();
        drop(end);
        tokio::task::yield_now().await;
        node.write_all(&[&large[100..], &large[..100]].concat()).await.unwrap();
        let mut rest = Vec::new();
        client.read_to_end(&mut rest).await.unwrap();
        assert!(rest == [&large[100..], &close()].concat());
        drop(client);
        relaying.await.unwrap();
    }
}
