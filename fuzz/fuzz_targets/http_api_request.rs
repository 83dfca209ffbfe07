#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    http_api::fuzz::request(data);
});
