//! The libFuzzer target of the differential test in `src/storage/pack/differential`.

#![no_main]

#[path = "../../src/storage/pack/differential"]
mod differential {
    pub mod description;
    pub mod harness;
    pub mod pack_writer;
    pub mod repository;
}

use differential::harness::Harness;
use std::sync::{LazyLock, Mutex};

static HARNESS: LazyLock<Mutex<Harness>> = LazyLock::new(Mutex::default);

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    if let Err(difference) = HARNESS.lock().unwrap().compare(input) {
        panic!("{difference}");
    }
});
