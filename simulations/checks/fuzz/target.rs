//! Gives libFuzzer's inputs to the parser that `STARLING_PARSER` names.
#![no_main]

mod parsers;

use std::sync::LazyLock;

static PARSER: LazyLock<parsers::Parser> = LazyLock::new(|| {
    let name = std::env::var("STARLING_PARSER").expect("STARLING_PARSER names a parser");
    parsers::ALL.iter().find(|(known, _)| *known == name).expect("a parser of parsers.rs").1
});

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    PARSER(bytes);
});
