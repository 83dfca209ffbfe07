#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| redis_model::fuzz_payload(data));
