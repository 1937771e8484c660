//! The header by which the connections of one run of a publisher are told from those of another (wire.md section 5.7).

/// Its name.
pub const RUN_HEADER: &str = "streamcast-run";

/// What stands between the two numbers once the run has been greeted.
const AFTER: &str = " after ";

/// The run that a connection belongs to. The default stands for all that do not say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Run {
    /// The same in all its connections, and not 0.
    pub id: u64,
    /// If it has been greeted before: the number of the last row that it knows to be stored.
    pub after: Option<u64>,
}

impl Run {
    /// Reads the value of the header.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let value = std::str::from_utf8(value).ok()?;
        let (id, after) = match value.split_once(AFTER) {
            Some((id, after)) => (id, Some(after.parse().ok()?)),
            None => (value, None),
        };
        Some(Self { id: id.parse().ok().filter(|id| *id != 0)?, after })
    }

    /// The value of the header.
    #[must_use]
    pub fn header(self) -> String {
        self.after.map_or_else(|| self.id.to_string(), |after| format!("{}{AFTER}{after}", self.id))
    }
}
