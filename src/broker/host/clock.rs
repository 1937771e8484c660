//! Startup check of the system clock.

use std::time::{SystemTime, UNIX_EPOCH};

use crate::broker::error::BrokerError;

/// Unix time of the year 10000, the first instant that an HTTP `Date` header cannot express.
const MAX_HTTP_DATE_S: u64 = 253_402_300_800;

/// Rejects a system time that an HTTP `Date` header cannot express, because no response could be sent.
pub(crate) fn check_clock(now: SystemTime) -> Result<(), BrokerError> {
    match now.duration_since(UNIX_EPOCH) {
        Ok(since) if since.as_secs() < MAX_HTTP_DATE_S => Ok(()),
        _ => Err(BrokerError::Clock),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn clock_outside_http_date_range_is_rejected() {
        for valid in [UNIX_EPOCH, SystemTime::now(), UNIX_EPOCH + Duration::from_secs(MAX_HTTP_DATE_S - 1)] {
            check_clock(valid).expect("valid time");
        }
        for invalid in [UNIX_EPOCH - Duration::from_secs(1), UNIX_EPOCH + Duration::from_secs(MAX_HTTP_DATE_S)] {
            assert!(matches!(check_clock(invalid), Err(BrokerError::Clock)), "{invalid:?}");
        }
    }
}
