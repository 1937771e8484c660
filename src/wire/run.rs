//! The header by which the connections of one run of a publisher are told from those of another (wire.md section 5.7).

/// Its name.
pub const RUN_HEADER: &str = "streamcast-run";

/// What follows the number once the run has been greeted.
const AGAIN: &str = " again";

/// The run that a connection belongs to. The default stands for all that do not say.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Run {
    /// The same in all its connections, and not 0.
    pub id: u64,
    /// Whether it has been greeted before.
    pub is_back: bool,
}

impl Run {
    /// Reads the value of the header.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let value = std::str::from_utf8(value).ok()?;
        let back = value.strip_suffix(AGAIN);
        Some(Self { id: back.unwrap_or(value).parse().ok().filter(|id| *id != 0)?, is_back: back.is_some() })
    }

    /// The value of the header.
    #[must_use]
    pub fn header(self) -> String {
        format!("{}{}", self.id, if self.is_back { AGAIN } else { "" })
    }
}
