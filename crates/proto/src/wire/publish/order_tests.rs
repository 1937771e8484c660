//! Property tests of the fast path for reordered members, against the strict parser.

use proptest::prelude::*;
use proptest::sample::{Index, subsequence};

use super::*;

const SCHEMA: &str = r#"{"properties":{"n":{"type":"integer"},"x":{"type":["number","null"]},
    "s":{"type":["string","null"]},"a column of a long name":{"type":["boolean","null"]},
    "l":{"type":["array","null"],"items":{"type":"number"}},
    "o":{"type":["object","null"],"properties":{"p":{"type":["integer","null"]},"q":{"type":["integer","null"]}}}},
    "required":["n"]}"#;

/// Generates the members of a valid row in any order. Some nullable ones are omitted, and some values need rewriting.
fn members() -> impl Strategy<Value = Vec<(&'static str, String)>> {
    let values = (
        "0|-?[1-9][0-9]{0,17}",
        "null|[1-9][0-9]{0,5}([.][0-9]{1,4})?",
        "null|\"([a-z\u{e9},:{}]|\\\\[\"n]){0,12}\"",
        "null|true|false",
        r"null|\[\]|\[1, ?2[.]50?\]",
        r#"null|\{"p":1\}|\{"p": 1, "q": 2\}|\{"q":3\}"#,
    );
    values.prop_flat_map(|(n, x, s, b, l, o)| {
        let optional = vec![("x", x), ("s", s), ("a column of a long name", b), ("l", l), ("o", o)];
        subsequence(optional, 0..=5).prop_map(move |kept| [kept, vec![("n", n.clone())]].concat()).prop_shuffle()
    })
}

/// Generates a valid frame. Each row is there twice, so that both predicted and unpredicted keys occur.
fn frame() -> impl Strategy<Value = Vec<u8>> {
    (proptest::collection::vec(members(), 1..3), ", ?", ": ?").prop_map(|(rows, comma, colon)| {
        let rows = rows.iter().flat_map(|members| {
            let members: Vec<_> = members.iter().map(|(key, value)| format!("\"{key}\"{colon}{value}")).collect();
            std::iter::repeat_n(format!("{{{}}}", members.join(&comma)), 2)
        });
        format!("[{}]", rows.collect::<Vec<_>>().join(&comma)).into_bytes()
    })
}

#[test]
fn escaped_keys_are_not_taken_for_other_columns() {
    let schema = r#"{"properties":{"n":{"type":"integer"},"a\\tb":{"type":["integer","null"]},
        "a\tb":{"type":["integer","null"]}},"required":["n"]}"#;
    let (schema, mode) = (Schema::compile_text(schema, true).unwrap(), PublishFrameFormat::Plain);
    for frame in [&br#"{"a\tb":1,"n":2}"#[..], br#"{"a\\tb":1,"n":2}"#] {
        let expected = parse_strict(Some(&schema), mode, frame).unwrap();
        assert_eq!(PublishFrameParser::new().parse(Some(&schema), mode, frame), Ok(expected));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn reordered_rows_take_the_fast_path(frames in proptest::collection::vec(frame(), 1..4)) {
        let (schema, mode) = (Schema::compile_text(SCHEMA, true).unwrap(), PublishFrameFormat::Plain);
        let (mut order, mut buffers) = Default::default();
        for frame in frames {
            let copied = copy_rows(&schema, mode, &frame, (&mut order, &mut buffers));
            prop_assert_eq!(copied, Some(parse_strict(Some(&schema), mode, &frame).unwrap()));
        }
    }

    #[test]
    fn damaged_rows_and_other_schemas_parse_as_in_the_strict_parser(
        frames in proptest::collection::vec((frame(), any::<[Index; 2]>(), 0..5u8, 0..8u8), 1..6),
    ) {
        let narrow = r#"{"properties":{"x":{"type":["number","null"]},"n":{"type":"integer"}},"required":["n"]}"#;
        let schemas = [SCHEMA, narrow].map(|schema| Schema::compile_text(schema, true).unwrap());
        let (mut parser, mut order, mode) = (PublishFrameParser::new(), MemberOrder::default(), PublishFrameFormat::Plain);
        for (mut frame, positions, damage, schema) in frames {
            let [one, other] = positions.map(|position| position.index(frame.len()));
            match damage {
                0 => frame[one] = frame[other],
                1 => drop(frame.drain(one.min(other)..one.max(other))),
                2 => drop(frame.splice(2..2, *br#""n":7,"#)),
                3 => frame = String::from_utf8_lossy(&frame).replace(r#""n":"#, r#""x":"#).into_bytes(),
                _ => {}
            }
            let schema = Some(&schemas[usize::from(schema == 0)]);
            prop_assert_eq!(parser.parse_from(&mut order, schema, mode, &frame), parse_strict(schema, mode, &frame));
        }
    }
}
