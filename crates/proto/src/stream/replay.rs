//! Decides where a replay starts, or why it is refused (docs/reference/protocol.md#replay). The caller supplies all
//! I/O.

/// Start position requested for a replay or an HTTP read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayStartPosition {
    /// Start the replay at the stream's first row that has not expired, as requested by `offset=0`.
    Earliest,
    /// Start the replay at the first readable row, because no readable row is before this time, in microseconds since
    /// the Unix epoch. It is refused if an unreadable row is not before that time either.
    EarliestSince(i64),
    /// Start the replay at exactly the given offset, which is at least 1.
    At(i64),
    /// Continue a paginated HTTP read at the first row at or above the given offset
    /// (docs/reference/http-api.md#cursors-and-ids). Holes are skipped.
    After(i64),
    /// Start the replay this many rows before the frontier, or at the stream's first row if there are fewer. Holes
    /// do not count.
    Last(u64),
    /// A requested offset above `i64::MAX`, as decimal digits. It is beyond the end of any stream, so the replay is
    /// refused.
    BeyondI64(String),
}

/// Input for deciding where a replay starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplayStartRequest {
    /// Requested start position.
    pub offset: ReplayStartPosition,
    /// Exclusive end offset of the replay: the offset after the last row delivered to live subscribers.
    pub frontier: i64,
    /// Maximum number of rows in the replay; `None` for no limit.
    pub max_replay: Option<u64>,
}

/// Reason for refusing a replay with close code 4416.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayRefusal {
    /// The replay is refused because the requested offset is beyond the end of the stream.
    Ahead {
        /// Requested offset as decimal digits, since it may exceed `i64`.
        offset: String,
        /// The stream's frontier: the offset after its last row.
        end_offset: i64,
    },
    /// The replay is refused because it would have more rows than the stream's `max_replay` limit.
    TooOld {
        /// Requested start offset. A request for the earliest row is resolved to an actual offset.
        offset: i64,
        /// Number of rows that the replay would have, from its start offset to the end of the stream.
        behind: u64,
        /// The stream's replay limit, in rows.
        max_replay: u64,
    },
    /// The replay is refused because the row at the requested offset is no longer available.
    Evicted {
        /// Requested start offset. A request for the earliest row is resolved to an actual offset.
        offset: i64,
        /// Lowest offset from which a replay is possible.
        earliest: i64,
    },
}

/// Outcome of a replay request: serve from an offset, refuse, or fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayDecision {
    /// The replay request is accepted, and the rows from `start` to the end of the stream can be sent.
    Serve {
        /// First offset of the replay.
        start: i64,
    },
    /// The replay request is refused. Holds the reason to report to the client.
    Refuse(ReplayRefusal),
    /// Error: the stream's stored rows could not be read for the replay. Holds the message for the operator.
    Failed(String),
}

/// Offset queries on a stream's log that replay resolution needs. Only offsets below the frontier are considered.
pub trait LogOffsetLookup {
    /// Error returned when the log cannot be read.
    type Error;

    /// Returns the offset of the first readable row in `[offset, frontier)`, if any.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn first_row_at_or_above(&mut self, offset: i64, frontier: i64) -> Result<Option<i64>, Self::Error>;

    /// Returns the offset of the first row below `frontier` that the stream has but that replays cannot read, provided
    /// that any such row may have a timestamp of at least `since_us`.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn first_unreadable_row(&mut self, since_us: i64, frontier: i64) -> Result<Option<i64>, Self::Error>;

    /// Returns the number of offsets in `[offset, frontier)` that lie in holes.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn skipped_between(&mut self, offset: i64, frontier: i64) -> Result<u64, Self::Error>;

    /// Returns whether a reader that resumes at `offset` has received rows that were later lost: the offset before it
    /// was skipped by a restore or by `accept-loss`.
    ///
    /// # Errors
    /// If the log cannot be read.
    fn follows_lost_row(&mut self, offset: i64) -> Result<bool, Self::Error>;
}

/// Decides where a replay starts, or why it must be refused (docs/reference/protocol.md#replay).
///
/// # Errors
/// Any error from `log_offsets`.
pub fn resolve_replay<F: LogOffsetLookup>(
    request: &ReplayStartRequest,
    log_offsets: &mut F,
) -> Result<ReplayDecision, F::Error> {
    let frontier = request.frontier;
    let offset = match &request.offset {
        ReplayStartPosition::Earliest => first_row(i64::MIN, frontier, log_offsets)?,
        ReplayStartPosition::EarliestSince(since_us) => first_row(*since_us, frontier, log_offsets)?,
        ReplayStartPosition::At(offset) | ReplayStartPosition::After(offset) => *offset,
        ReplayStartPosition::Last(rows) => start_of_last(*rows, frontier, log_offsets)?,
        ReplayStartPosition::BeyondI64(digits) => return Ok(refuse_ahead(digits.clone(), frontier)),
    };
    if offset > frontier {
        return Ok(refuse_ahead(offset.to_string(), frontier));
    }
    let first = log_offsets.first_row_at_or_above(offset, frontier)?.unwrap_or(frontier);
    if let Some(max_replay) = request.max_replay.filter(|max_replay| frontier.abs_diff(first) > *max_replay) {
        // Offsets are consecutive except for holes, so the number of rows to replay is the offset distance minus the
        // offsets in holes.
        let behind = frontier.abs_diff(first).saturating_sub(log_offsets.skipped_between(first, frontier)?);
        // Do not apply the `max_replay` limit to a replay that starts in a hole, where subscribers resume after an
        // erasure or a restore. If refused, the Python client would fall back to the Iceberg table, which has no row
        // at that offset.
        let is_at = matches!(request.offset, ReplayStartPosition::At(_));
        if behind > max_replay && !(is_at && log_offsets.skipped_between(offset, offset + 1)? > 0) {
            return Ok(ReplayDecision::Refuse(ReplayRefusal::TooOld { offset, behind, max_replay }));
        }
    }
    // The reader misses no row if only holes lie between its offset and the first row.
    let is_continuous = first == offset
        || (log_offsets.skipped_between(offset, first)? == first.abs_diff(offset)
            && !log_offsets.follows_lost_row(offset)?);
    Ok(if is_continuous {
        ReplayDecision::Serve { start: offset }
    } else {
        ReplayDecision::Refuse(ReplayRefusal::Evicted { offset, earliest: first })
    })
}

/// Returns the offset of the stream's first row, or `frontier` if it has none. Unreadable rows count unless they are all
/// before `since_us`, so that a replay which needs them is refused instead of starting after them.
fn first_row<F: LogOffsetLookup>(since_us: i64, frontier: i64, log_offsets: &mut F) -> Result<i64, F::Error> {
    let readable = log_offsets.first_row_at_or_above(i64::MIN, frontier)?.unwrap_or(frontier);
    Ok(log_offsets.first_unreadable_row(since_us, readable)?.unwrap_or(readable))
}

/// Returns the offset of the first of the last `rows` rows below `frontier`, or `frontier` if there are none.
fn start_of_last<F: LogOffsetLookup>(rows: u64, frontier: i64, log_offsets: &mut F) -> Result<i64, F::Error> {
    // Search for the highest offset with at least `rows` rows from it on. Without holes, the first probe finds it.
    let mut low = first_row(i64::MIN, frontier, log_offsets)?;
    let mut high = frontier.saturating_sub_unsigned(rows).max(low);
    let mut step = 1_i64;
    while low < high {
        let probe = high - (step - 1).min((high - low) / 2);
        step = step.saturating_mul(2);
        if frontier.abs_diff(probe).saturating_sub(log_offsets.skipped_between(probe, frontier)?) >= rows {
            low = probe;
        } else {
            high = probe - 1;
        }
    }
    Ok(low)
}

fn refuse_ahead(offset: String, end_offset: i64) -> ReplayDecision {
    ReplayDecision::Refuse(ReplayRefusal::Ahead { offset, end_offset })
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// In-memory log: the offsets of its rows, and its holes as half-open ranges. A row's timestamp is its offset.
    #[derive(Default)]
    struct FakeLog {
        rows: Vec<i64>,
        unreadable: Vec<i64>,
        skipped: Vec<(i64, i64)>,
    }

    impl LogOffsetLookup for FakeLog {
        type Error = Infallible;

        fn first_row_at_or_above(&mut self, offset: i64, frontier: i64) -> Result<Option<i64>, Infallible> {
            Ok(self.rows.iter().copied().find(|row| (offset..frontier).contains(row)))
        }

        fn first_unreadable_row(&mut self, since_us: i64, frontier: i64) -> Result<Option<i64>, Infallible> {
            let is_requested = self.unreadable.last().is_some_and(|last| *last >= since_us);
            Ok(self.unreadable.first().copied().filter(|first| is_requested && *first < frontier))
        }

        fn skipped_between(&mut self, offset: i64, frontier: i64) -> Result<u64, Infallible> {
            let within = |(start, end): &(i64, i64)| (*end.min(&frontier) - *start.max(&offset)).max(0) as u64;
            Ok(self.skipped.iter().map(within).sum())
        }

        fn follows_lost_row(&mut self, offset: i64) -> Result<bool, Infallible> {
            Ok(self.skipped.iter().any(|(start, end)| *start < offset && offset < *end))
        }
    }

    fn log(rows: impl IntoIterator<Item = i64>) -> FakeLog {
        FakeLog { rows: rows.into_iter().collect(), ..FakeLog::default() }
    }

    fn at(offset: i64) -> ReplayStartPosition {
        if offset == 0 { ReplayStartPosition::Earliest } else { ReplayStartPosition::At(offset) }
    }

    fn serve(start: i64) -> ReplayDecision {
        ReplayDecision::Serve { start }
    }

    fn ahead(offset: &str, end_offset: i64) -> ReplayDecision {
        refuse_ahead(offset.to_owned(), end_offset)
    }

    fn too_old(offset: i64, behind: u64, max_replay: u64) -> ReplayDecision {
        ReplayDecision::Refuse(ReplayRefusal::TooOld { offset, behind, max_replay })
    }

    fn evicted(offset: i64, earliest: i64) -> ReplayDecision {
        ReplayDecision::Refuse(ReplayRefusal::Evicted { offset, earliest })
    }

    #[track_caller]
    fn check(log: &mut FakeLog, frontier: i64, max_replay: Option<u64>, cases: &[(i64, ReplayDecision)]) {
        for (offset, expected) in cases {
            let request = ReplayStartRequest { offset: at(*offset), frontier, max_replay };
            let Ok(found) = resolve_replay(&request, log);
            assert_eq!(found, *expected, "offset={offset} frontier={frontier} max_replay={max_replay:?}");
        }
    }

    #[test]
    fn empty_log_serves_only_its_end() {
        check(&mut log([]), 1, Some(100), &[(0, serve(1)), (1, serve(1)), (2, ahead("2", 1))]);
    }

    #[test]
    fn any_offset_up_to_the_frontier_is_served() {
        let cases = [(0, serve(1)), (1, serve(1)), (4, serve(4)), (5, serve(5)), (6, ahead("6", 5))];
        check(&mut log(1..5), 5, Some(100), &cases);
        check(&mut log(1..5), 5, None, &cases);
    }

    #[test]
    fn an_integer_of_any_size_is_ahead() {
        let digits = "99999999999999999999";
        let request =
            ReplayStartRequest { offset: ReplayStartPosition::BeyondI64(digits.into()), frontier: 5, max_replay: None };
        assert_eq!(resolve_replay(&request, &mut log(1..5)), Ok(ahead(digits, 5)));
    }

    #[test]
    fn max_replay_counts_the_requested_row() {
        check(&mut log(1..5), 5, Some(3), &[(0, too_old(1, 4, 3)), (1, too_old(1, 4, 3)), (2, serve(2))]);
        check(&mut log(1..5), 5, Some(0), &[(4, too_old(4, 1, 0)), (5, serve(5))]);
    }

    #[test]
    fn removed_rows_are_reported_as_evicted() {
        let all_gone =
            [(0, serve(11)), (1, evicted(1, 11)), (5, evicted(5, 11)), (10, evicted(10, 11)), (11, serve(11))];
        check(&mut log([]), 11, Some(100), &all_gone);
        check(&mut log([]), 11, Some(100), &[(12, ahead("12", 11))]);
        check(&mut log([11]), 12, Some(100), &[(0, serve(11)), (1, evicted(1, 11)), (12, serve(12))]);
        check(&mut log([11]), 12, Some(2), &[(1, evicted(1, 11))]);
    }

    #[test]
    fn skipped_offsets_do_not_count_as_rows() {
        const END: i64 = 1_048_582;
        let mut fenced = FakeLog { rows: (1..=5).collect(), skipped: vec![(6, END)], ..FakeLog::default() };
        check(&mut fenced, END, Some(100), &[(0, serve(1)), (1, serve(1)), (6, serve(6)), (7, evicted(7, END))]);
        fenced.rows.push(END);
        let after = [(5, serve(5)), (6, serve(6)), (1000, evicted(1000, END)), (END, serve(END))];
        check(&mut fenced, END + 1, Some(2), &after);
        check(&mut fenced, END + 1, Some(0), &[(5, too_old(5, 2, 0)), (6, serve(6)), (7, evicted(7, END))]);
    }

    #[test]
    fn cursor_crosses_holes_but_not_evicted_rows() {
        const END: i64 = 1_048_582;
        let mut log =
            FakeLog { rows: (3..=5).chain(END..END + 2).collect(), skipped: vec![(6, END)], ..FakeLog::default() };
        let mut decide = |offset| {
            let request =
                ReplayStartRequest { offset: ReplayStartPosition::After(offset), frontier: END + 2, max_replay: None };
            let Ok(resolution) = resolve_replay(&request, &mut log);
            resolution
        };
        for offset in [3, 5, 6, END, END + 1, END + 2] {
            assert_eq!(decide(offset), serve(offset), "{offset}");
        }
        assert_eq!((decide(1), decide(2)), (evicted(1, 3), evicted(2, 3)));
        assert_eq!(decide(1000), evicted(1000, END));
        assert_eq!(decide(END + 3), ahead("1048585", END + 2));
    }

    #[test]
    fn last_counts_rows_and_not_offsets() {
        const END: i64 = 1 << 40;
        let mut log = FakeLog {
            rows: vec![3, 4, 7, END],
            skipped: vec![(5, 7), (8, END), (END + 1, END + 3)],
            ..FakeLog::default()
        };
        for (rows, start) in [(0, END + 3), (1, END), (2, 7), (3, 4), (4, 3), (5, 3), (u64::MAX, 3)] {
            let request =
                ReplayStartRequest { offset: ReplayStartPosition::Last(rows), frontier: END + 3, max_replay: Some(4) };
            assert_eq!(resolve_replay(&request, &mut log), Ok(serve(start)), "last={rows}");
        }
    }

    #[test]
    fn replay_that_needs_unreadable_rows_is_refused() {
        use ReplayStartPosition::{Earliest, EarliestSince, Last};
        let mut log = FakeLog { rows: vec![6, 7], unreadable: vec![2, 3, 5], skipped: vec![(4, 5)] };
        for (offset, expected) in [
            (Earliest, evicted(2, 6)),
            (EarliestSince(5), evicted(2, 6)),
            (EarliestSince(6), serve(6)),
            (Last(2), serve(6)),
            (Last(4), evicted(3, 6)),
            (Last(9), evicted(2, 6)),
        ] {
            let request = ReplayStartRequest { offset, frontier: 8, max_replay: None };
            assert_eq!(resolve_replay(&request, &mut log), Ok(expected), "{request:?}");
        }
    }

    #[test]
    fn rows_at_or_above_the_frontier_are_ignored() {
        check(&mut log(1..9), 5, Some(4), &[(0, serve(1)), (5, serve(5)), (6, ahead("6", 5))]);
        check(&mut log(5..9), 5, Some(4), &[(0, serve(5))]);
    }
}
