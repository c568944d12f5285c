#![no_main]

use serde::{Deserialize, de::IgnoredAny};
use streamlane::{handler::Codec, message::MessagePack, publisher::Encode};

const LIMIT: usize = 1 << 14;

#[derive(Deserialize)]
#[allow(dead_code)]
enum Tree<'a> {
    Node(Box<Self>),
    List(Vec<Self>),
    Leaf { name: &'a str, value: Option<f64> },
}

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let mut codec = MessagePack::new()
        .compress_above(Some(16))
        .max_decompressed_bytes(LIMIT);
    let mut scratch = Vec::new();
    let _: Result<IgnoredAny, _> = codec.decode(data, &mut scratch);
    let _: Result<Tree<'_>, _> = codec.decode(data, &mut scratch);
    assert!(scratch.len() <= LIMIT);

    let text = String::from_utf8_lossy(data);
    let mut body = Vec::new();
    if codec.encode(&text, &mut body).is_err() {
        return;
    }

    let decoded: &str = codec.decode(&body, &mut scratch).unwrap();
    assert_eq!(decoded, text);

    // Corrupting a valid body reaches the decompressor sooner than random input does.
    if let [index, byte, ..] = *data {
        let index = usize::from(index) % body.len();
        body[index] = byte;
        let _: Result<IgnoredAny, _> = codec.decode(&body, &mut scratch);
        assert!(scratch.len() <= LIMIT);
    }
});
