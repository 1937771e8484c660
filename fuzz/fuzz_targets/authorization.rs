//! Fuzzes credential extraction from request targets and headers, and the parser of unverified JWTs.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_uring_fuzz::check_credentials;

fuzz_target!(|data: &[u8]| check_credentials(data));
