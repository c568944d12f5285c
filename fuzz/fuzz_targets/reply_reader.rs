#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| streamlane::__private::reply_reader(data));
