//! Parses a publisher's messages, which are JSON or Arrow IPC (docs/reference/protocol.md#arrow).

use streamcast_columnar::PublishedArrowRows;
use streamcast_proto::{PublishFrame, PublishFrameError, PublishFrameFormat, PublishFrameParser};

use super::PublisherSession;

impl PublisherSession {
    /// Validates one message and returns its canonical rows. Arrow rows are converted to JSON first, so that both
    /// formats pass the same checks.
    pub(super) fn parse(
        &mut self,
        parser: &mut PublishFrameParser,
        payload: &[u8],
    ) -> Result<PublishFrame, PublishFrameError> {
        let digested = if self.has_digests { streamcast_proto::split_digest(payload) } else { None };
        self.digest = digested.map(|(digest, _)| digest);
        let payload = digested.map_or(payload, |(_, frame)| frame);
        let numbering =
            if self.publisher.is_some() { PublishFrameFormat::ExactlyOnce } else { PublishFrameFormat::Plain };
        let parser = parser.limit_rows(self.stream.settings.max_row_bytes);
        let schema = self.stream.schema.as_ref();
        let Some(format) = &self.arrow else {
            return parser.parse_from(&mut self.member_order, schema, numbering, payload);
        };
        let rows = PublishedArrowRows::decode(payload, format)?;
        if rows.first_seq.is_some() != self.publisher.is_some() {
            let detail = "streamcast.seq belongs in the schema's metadata if and only if publishing is exactly-once";
            return Err(PublishFrameError::BadFrame(detail.to_owned()));
        }
        parser.parse_from(&mut self.member_order, schema, numbering, &rows.to_publish_frame())
    }
}
