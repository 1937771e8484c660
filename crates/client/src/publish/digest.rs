//! The digest by which a run recognises the rows that an earlier run stored (docs/reference/protocol.md#input-digests).

use siphasher::sip::SipHasher13;

use super::window::InputLine;

/// The bits that depend on the first row alone.
const FIRST_ROW_BITS: u64 = 0xffff << 48;

/// A digest of the first rows of an input, as their text. It detects mistakes, not forgeries.
///
/// Brokers store it, so the function must never change. Its first bits depend only on the first row, so that most wrong
/// inputs are recognised before more of a pipe is consumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct InputDigest(u64);

impl InputDigest {
    /// Number of bytes that a digest adds to a frame.
    pub(super) const FRAME_BYTES: usize = r#"["0123456789abcdef",]"#.len();

    /// Parses the digest in a greeting.
    pub(super) fn parse(hexadecimal: &str) -> Option<Self> {
        u64::from_str_radix(hexadecimal, 16).ok().map(Self)
    }

    /// Returns the digest of these rows followed by `lines`.
    pub(super) fn followed_by(self, lines: &[InputLine]) -> Self {
        Self(lines.iter().fold(self.0, |digest, line| {
            let hash = SipHasher13::new_with_keys(digest, 0).hash(line.text.as_bytes());
            if digest == 0 { hash } else { digest & FIRST_ROW_BITS | hash & !FIRST_ROW_BITS }
        }))
    }

    /// Returns false if the two inputs have different first rows.
    pub(super) fn may_share_first_row(self, other: Self) -> bool {
        (self.0 ^ other.0) & FIRST_ROW_BITS == 0
    }

    /// Attaches the digest to a publish frame.
    pub(super) fn wrap(self, frame: &str) -> String {
        format!("[\"{:016x}\",{frame}]", self.0)
    }
}
