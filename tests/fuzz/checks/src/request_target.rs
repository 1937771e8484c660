//! Checks for the parsers of request targets and of the requests on a multiplexed connection.

use streamcast_proto::{
    CompiledFilter, MAX_PUBLISHER_ID_BYTES, MultiplexOperation, MultiplexRequest, OffsetQueryParam, ParsedRowFilter,
    parse_target,
};

/// Checks that an accepted target respects the limits in docs/reference/protocol.md, "URLs and parameters".
pub fn check_request_target(raw: &[u8]) {
    check_multiplex_request(raw);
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

/// Checks that a request cannot publish, and that an accepted change of keys gives a valid filter.
fn check_multiplex_request(raw: &[u8]) {
    match MultiplexRequest::parse(raw).map(|request| request.operation) {
        Ok(MultiplexOperation::Subscribe(request)) => assert!(!request.target().is_ok_and(|target| target.publish)),
        Ok(MultiplexOperation::Change(change)) => {
            let changed = change.apply(Some(r#"{"a":[1,"b",null]}"#), |filter| CompiledFilter::compile(filter, None));
            assert!(changed.iter().all(|changed| ParsedRowFilter::parse(&changed.filter).is_ok()));
        }
        Ok(MultiplexOperation::Unsubscribe) | Err(_) => {}
    }
}
