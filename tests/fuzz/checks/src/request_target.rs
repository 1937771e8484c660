//! Checks for the parser of request targets.

use streamcast_proto::{MAX_PUBLISHER_ID_BYTES, OffsetQueryParam, parse_target};

/// Checks that an accepted target respects the limits in docs/reference/protocol.md, "URLs and parameters".
pub fn check_request_target(raw: &[u8]) {
    match parse_target(raw) {
        Ok(target) => {
            assert!(!target.name.starts_with('/'));
            assert!(!target.publish || (target.offset.is_none() && target.filter.is_none()));
            if let Some(id) = &target.publisher {
                assert!(target.publish && (1..=MAX_PUBLISHER_ID_BYTES).contains(&id.len()));
            }
            match &target.offset {
                Some(OffsetQueryParam::At(offset)) => assert!(*offset >= 0),
                Some(OffsetQueryParam::BeyondI64(digits)) => {
                    assert!(!digits.starts_with('0') && digits.bytes().all(|byte| byte.is_ascii_digit()));
                    assert!(digits.parse::<i64>().is_err());
                }
                None => {}
            }
        }
        // The Python client takes the word "publisher" to mean that exactly-once is unsupported.
        Err(error) => assert!(!error.detail.contains("publisher")),
    }
}
