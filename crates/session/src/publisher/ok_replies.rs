//! Splits the outcome of one append into the replies to the frames that were merged into it.

use streamcast_proto::push_ok_reply_with_drops;

pub(super) struct OkReplies<'a> {
    /// Offset of the next stored row; `None` for a live-only stream.
    next_offset: Option<i64>,
    /// Index of the next row among those of the append.
    next_row: u32,
    /// Indexes of the remaining rows that the unique key dropped.
    dropped: &'a [u32],
}

impl<'a> OkReplies<'a> {
    pub(super) fn new(first_offset: Option<i64>, dropped: &'a [u32]) -> Self {
        Self { next_offset: first_offset, next_row: 0, dropped }
    }

    /// Appends the reply to the next frame, which has the resent rows `prior` and then `rows` more.
    pub(super) fn push(&mut self, out: &mut Vec<u8>, prior: &[Option<i64>], rows: u32) {
        let dropped = self.dropped.iter().map(|index| index - self.next_row);
        let drops = push_ok_reply_with_drops(out, prior, self.next_offset, rows, dropped);
        self.dropped = &self.dropped[drops as usize..];
        self.next_row += rows;
        self.next_offset = self.next_offset.map(|offset| offset + i64::from(rows - drops));
    }
}
