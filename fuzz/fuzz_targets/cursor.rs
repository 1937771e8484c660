//! Fuzzes the encoding of cursors and entry ids.
#![no_main]

use libfuzzer_sys::fuzz_target;
use streamcast_uring_fuzz::check_cursors;

fuzz_target!(|data: &[u8]| check_cursors(data));
