//! Fuzzes the policy file parser.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_uring_fuzz::check_policy;

fuzz_target!(|data: &[u8]| check_policy(data));
