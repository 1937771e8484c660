//! The `streamcast-run` header, which distinguishes successive runs of a publisher with the same id
//! (docs/reference/protocol.md#runs).

/// Name of the HTTP header that identifies a publisher run.
pub const RUN_HEADER: &str = "streamcast-run";

/// The run number of a publisher that sends a digest with each frame. The broker stores the digest with the mark, in
/// place of the run number (docs/reference/protocol.md#input-digests).
pub const DIGEST_RUN_ID: u64 = u64::MAX - 1;

/// Splits `["DIGEST",FRAME]`, where the digest is 16 hexadecimal digits. Returns `None` for any other frame.
#[must_use]
pub fn split_digest(frame: &[u8]) -> Option<(u64, &[u8])> {
    let (digits, rest) = frame.strip_prefix(b"[\"")?.split_at_checked(16)?;
    let digest = u64::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?;
    Some((digest, rest.strip_prefix(b"\",")?.strip_suffix(b"]")?))
}

/// Text that separates the publishing process's id from its last acknowledged sequence number in the `streamcast-run`
/// header.
const AFTER_SEPARATOR: &str = " after ";

/// Contents of the `streamcast-run` header, which identifies one exactly-once publishing process across its reconnects.
/// The default value stands for connections without the header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PublisherProcessIdentity {
    /// Number that identifies one publishing process across its reconnects. Never 0 in a `streamcast-run` header.
    pub id: u64,
    /// Last sequence number that the publishing process knows the broker has stored; `None` on its first connection.
    pub after: Option<u64>,
}

impl PublisherProcessIdentity {
    /// Parses the header value, `ID` or `ID after SEQ`. Returns `None` if it is malformed.
    #[must_use]
    pub fn parse(value: &[u8]) -> Option<Self> {
        let value = std::str::from_utf8(value).ok()?;
        let (id, after) = match value.split_once(AFTER_SEPARATOR) {
            Some((id, after)) => (id, Some(after.parse().ok()?)),
            None => (value, None),
        };
        Some(Self { id: id.parse().ok().filter(|id| *id != 0)?, after })
    }

    /// Formats the value of the `streamcast-run` header: `ID`, or `ID after SEQ` on a reconnect.
    #[must_use]
    pub fn to_header_value(self) -> String {
        self.after.map_or_else(|| self.id.to_string(), |after| format!("{}{AFTER_SEPARATOR}{after}", self.id))
    }
}
