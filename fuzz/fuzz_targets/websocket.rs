//! Fuzzes the WebSocket decoder and the parser of HTTP request heads.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamcast_fuzz_checks::check_websocket(data));
