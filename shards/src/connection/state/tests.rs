//! Tests of a connection's output queue.

use streamcast_proto::{OPCODE_TEXT, push_frame};

use super::*;

fn conn() -> Connection<()> {
    Connection::new(
        OwnedFd::from(std::os::unix::net::UnixStream::pair().unwrap().0),
        1,
        0,
        &ConnectionBufferBudget::default(),
    )
}

fn queued(conn: &Connection<()>) -> Vec<u8> {
    conn.out.iter().flat_map(|chunk| chunk.with_bytes(0, usize::MAX, <[u8]>::to_vec)).skip(conn.out_sent).collect()
}

#[test]
fn control_frames_overtake_unstarted_pages() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Private(b"greeting ".to_vec()));
    conn.push(OutputQueueEntry::Page(b"page1 ".to_vec()));
    conn.push(OutputQueueEntry::Page(b"page2 ".to_vec()));
    conn.push_control(b"pong ".to_vec());
    assert_eq!(queued(&conn), b"greeting pong page1 page2 ");
    conn.advance_out(16); // "greeting pong pa"
    conn.push_control(b"pong ".to_vec());
    assert_eq!(queued(&conn), b"ge1 pong page2 ");
}

/// The first offset of an Arrow message comes after its schema.
#[test]
fn retraction_sees_the_whole_first_frame() {
    let (mut conn, mut page) = (conn(), Vec::new());
    push_frame(&mut page, OPCODE_TEXT, &[b'x'; 5_000]);
    conn.push(OutputQueueEntry::Page(page.clone()));
    assert_eq!(conn.retract_pages(|frames| frames == page), Some(page));
}

#[test]
fn unread_control_frames_are_coalesced() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Page(b"begun".to_vec()));
    conn.push(OutputQueueEntry::Page(b"page".to_vec()));
    conn.advance_out(1);
    for _ in 0..100_000 {
        conn.push_control(vec![0x8a, 0]);
    }
    assert!(conn.out.len() <= 3 + 200_000 / MAX_COALESCED_BYTES, "{} chunks", conn.out.len());
    assert_eq!(conn.out_bytes, 200_000 + 8);
    let bytes = queued(&conn);
    assert!(bytes.starts_with(b"egun\x8a\0") && bytes.ends_with(b"\x8a\0page"));
}

#[test]
fn advancing_crosses_chunks_and_counts() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Private(b"abc".to_vec()));
    conn.push(OutputQueueEntry::Private(Vec::new()));
    conn.push(OutputQueueEntry::Page(b"defg".to_vec()));
    conn.advance_out(5);
    assert_eq!((queued(&conn), conn.out_bytes), (b"fg".to_vec(), 2));
    conn.advance_out(2);
    assert!(conn.out.is_empty() && conn.out_bytes == 0 && conn.out_sent == 0);
}

#[test]
fn small_frames_are_coalesced_into_unstarted_chunk() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Private(b"101 ".to_vec()));
    conn.push(OutputQueueEntry::Private(b"greeting ".to_vec()));
    assert_eq!((conn.out.len(), conn.out_bytes), (1, 13));
    conn.advance_out(1);
    conn.push(OutputQueueEntry::Private(b"reply ".to_vec()));
    conn.push(OutputQueueEntry::Private(b"reply ".to_vec()));
    conn.push(OutputQueueEntry::Private(vec![b'x'; MAX_COALESCED_BYTES]));
    assert_eq!((conn.out.len(), conn.out_bytes), (3, 24 + MAX_COALESCED_BYTES));
    assert!(queued(&conn).starts_with(b"01 greeting reply reply xxx"));
}

#[test]
fn spliced_frame_is_sent_whole_and_charged_for_private_bytes() {
    let common: std::sync::Arc<str> = "s".repeat(MAX_COALESCED_BYTES).into();
    let mut whole = Vec::new();
    push_frame(&mut whole, OPCODE_TEXT, format!("<<{common}>").as_bytes());
    for (sent, keep_private) in [(0, true), (1, false), (6, false), (100, false), (whole.len() - 1, false)] {
        let mut conn = conn();
        conn.push(OutputQueueEntry::text(b"<<", &common, b">"));
        conn.push(OutputQueueEntry::Page(b"page".to_vec()));
        conn.advance_out(sent);
        assert_eq!(conn.retract_pages(|_| true).as_deref(), Some(&b"page"[..]));
        conn.discard_queued(keep_private);
        assert_eq!(conn.output_charge.bytes(), whole.len() - common.len());
        conn.push_control(b"ping".to_vec());
        let mut rest = Vec::new();
        while let Some(piece) = conn.out.front().map(|chunk| chunk.with_bytes(conn.out_sent, 5000, <[u8]>::to_vec)) {
            conn.advance_out(piece.len());
            rest.extend(piece);
        }
        assert!(rest == [&whole[sent..], b"ping"].concat(), "after {sent} bytes");
    }
}

#[test]
fn discarding_keeps_partially_sent_chunk() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Page(b"begun".to_vec()));
    conn.push(OutputQueueEntry::Private(b"own".to_vec()));
    conn.push(OutputQueueEntry::Page(b"page".to_vec()));
    conn.advance_out(1);
    conn.discard_queued(true);
    assert_eq!((queued(&conn), conn.out_bytes), (b"egunown".to_vec(), 7));
    conn.discard_queued(false);
    assert_eq!((queued(&conn), conn.out_bytes), (b"egun".to_vec(), 4));
}

#[test]
fn discarding_keeps_the_rest_of_a_frame() {
    let mut conn = conn();
    conn.push(OutputQueueEntry::Page(b"rest of ".to_vec()));
    conn.push(OutputQueueEntry::Page(b"one ".to_vec()));
    conn.partial_frame_chunks = 2;
    conn.push(OutputQueueEntry::Page(b"another".to_vec()));
    conn.discard_queued(true);
    assert_eq!(queued(&conn), b"rest of one ");
    conn.advance_out(9);
    conn.push(OutputQueueEntry::Page(b"another".to_vec()));
    conn.discard_queued(false);
    assert_eq!((queued(&conn), conn.partial_frame_chunks), (b"ne ".to_vec(), 1));
    conn.advance_out(3);
    assert_eq!(conn.partial_frame_chunks, 0);
}
