//! Validation and insertion of newline-delimited JSON rows, for loads and the `append` operation.

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use streamcast_proto::{PublishFrameFormat, PublishFrameParser, RowBatch, Schema, truncate_detail};

use super::insert::InsertBodyFormat;
use crate::entries::body::{InvalidEntries, ParsedInsertRequest};
use crate::entries::error::RequestError;
use crate::entries::limits::{MAX_FAILURES, MAX_STORED_BYTES, VALIDATION_TIMEOUT};
use crate::entries::quotas::InsertRateLimits;
use crate::entries::service::StreamService;
use crate::entries::validator::{CelValidator, with_validator_stack};

/// Checks rows, one JSON object per line, against the stored validator `source`. Blocks for up to ten seconds.
///
/// # Errors
/// `Unprocessable` listing the zero-based lines that fail, `Invalid` if `source` does not compile, `Unavailable` after
/// the time limit.
pub(crate) fn check_ndjson_rows(source: &str, ndjson: &[u8], schema: &Schema) -> Result<(), RequestError> {
    let schema = Some(schema);
    let check = || {
        let validator = CelValidator::compile_stored(source, &Default::default())?;
        let (parsed, invalid) = parse_lines(ndjson, None, &mut PublishFrameParser::new())?;
        let deadline = Instant::now() + VALIDATION_TIMEOUT;
        match invalid.is_empty() {
            true => validator.check(&parsed.rows, schema, deadline),
            false => Err(CelValidator::combined_error(Some(&validator), &parsed.rows, schema, invalid, deadline)),
        }
    };
    with_validator_stack(check)
}

impl StreamService {
    /// Checks rows, one JSON object per line, against the schema and validator of the stream `name`, and commits them
    /// atomically. Returns their offsets. The limits on the number, size and depth of entries do not apply.
    ///
    /// # Errors
    /// Those of an insert. `Unprocessable` lists zero-based lines. After `Busy` nothing was stored, and the call can be
    /// repeated.
    pub async fn insert_ndjson(&self, name: &str, ndjson: Bytes) -> Result<Range<i64>, RequestError> {
        let stream = self.find(name)?;
        if ndjson.is_empty() {
            let end = stream.end();
            return Ok(end..end);
        }
        let (batch, _) =
            self.insert(&stream, (ndjson, InsertBodyFormat::Ndjson), &InsertRateLimits::default(), || Ok(())).await?;
        Ok(batch.first..batch.end())
    }
}

/// Parses one row per line. Returns the rows that match `schema`, and the lines that do not.
pub(super) fn parse_lines(
    ndjson: &[u8],
    schema: Option<&Schema>,
    parser: &mut PublishFrameParser,
) -> Result<(ParsedInsertRequest, InvalidEntries), RequestError> {
    let (mut rows, mut invalid) = (RowBatch::default(), Vec::new());
    for (index, line) in ndjson.split_inclusive(|byte| *byte == b'\n').map(<[u8]>::trim_ascii).enumerate() {
        match line.starts_with(b"{").then(|| parser.parse(schema, PublishFrameFormat::Plain, line)) {
            Some(Ok(frame)) => rows.append(&frame.rows, 0),
            Some(Err(error)) => invalid.push((index, truncate_detail(&error.to_string()).into_owned())),
            None => invalid.push((index, "expected an object".to_owned())),
        }
        if invalid.len() == MAX_FAILURES {
            return Err(RequestError::validation_failed(&invalid, true));
        }
        if rows.body.len() > MAX_STORED_BYTES {
            return Err(RequestError::too_large(format!("the rows exceed the limit of {MAX_STORED_BYTES} bytes")));
        }
    }
    Ok((ParsedInsertRequest { key: None, return_entry_ids: false, rows }, invalid))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ErrorKind;

    #[test]
    fn failures_are_reported_by_line() {
        assert_eq!(check_ndjson_rows("entry.n > 0", b"{\"n\":1}\n{\"n\":2}", &Schema::any_object()), Ok(()));
        let error =
            check_ndjson_rows("entry.n > 0", b"{\"n\":1}\n[{\"n\":1}]\n{\"n\":0}\n{\"n\":3}\n", &Schema::any_object())
                .unwrap_err();
        let details = error.details.unwrap();
        let lines: Vec<_> = details["failures"].as_array().unwrap().iter().map(|it| it["index"].as_u64()).collect();
        assert_eq!((error.kind, lines), (ErrorKind::Unprocessable, vec![Some(1), Some(2)]));
    }
}
