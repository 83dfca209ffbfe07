#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| rocksdb_table::fuzz::table(data));
