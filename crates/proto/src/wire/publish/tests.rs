//! Tests of publish frame parsing: canonical output, rejections, and agreement between the three paths.

use proptest::prelude::*;

use super::*;

const SAMPLE_SCHEMA: &str = r#"{"type":"object","properties":{"id":{"type":"integer"},"price":{"type":"number"},
    "name":{"type":["string","null"]}},"required":["id","price"]}"#;

fn sample_schema() -> Schema {
    Schema::compile_text(SAMPLE_SCHEMA, true).unwrap()
}

/// Runs the fast path on the first frame of a publisher.
fn copy_canonical(schema: &Schema, mode: PublishFrameFormat, payload: &[u8]) -> Option<PublishFrame> {
    copy_rows(schema, mode, payload, (&mut MemberOrder::default(), &mut ReorderBuffers::default()))
}

/// Parses a frame, asserts that the strict parser agrees, and returns the rows or the reply's error code.
fn parse_both_ways(
    schema: Option<&Schema>,
    numbering: PublishFrameFormat,
    frame: impl AsRef<[u8]>,
) -> Result<Vec<String>, &'static str> {
    let parsed = PublishFrameParser::new().parse(schema, numbering, frame.as_ref());
    let strict = parse_strict(schema, numbering, frame.as_ref());
    assert_eq!(
        parsed,
        strict,
        "the fast paths and the strict parser differ on {}",
        String::from_utf8_lossy(frame.as_ref())
    );
    match parsed {
        Ok(frame) => Ok(frame.rows.iter().map(|row| String::from_utf8(row.to_vec()).unwrap()).collect()),
        Err(PublishFrameError::BadFrame(_)) => Err("bad_frame"),
        Err(PublishFrameError::Rejected(_)) => Err("rejected"),
    }
}

fn check(schema: Option<&Schema>, numbering: PublishFrameFormat, table: &[(&str, Result<&[&str], &'static str>)]) {
    for (frame, expected) in table {
        let expected = expected.map(|rows| rows.iter().map(|row| (*row).to_owned()).collect::<Vec<_>>());
        assert_eq!(parse_both_ways(schema, numbering, frame), expected, "{frame}");
    }
}

#[test]
fn whitespace_does_not_inflate_batch_capacity() {
    let frame = format!(r#"{{"id":1,"price":2}}{}"#, " ".repeat(100_000));
    for schema in [Some(&sample_schema()), None] {
        let rows = PublishFrameParser::new().parse(schema, PublishFrameFormat::Plain, frame.as_bytes()).unwrap().rows;
        assert!(rows.body.capacity() < 500);
    }
}

#[test]
fn plain_frame_test_vectors() {
    let schema = sample_schema();
    check(
        Some(&schema),
        PublishFrameFormat::Plain,
        &[
            (r#"{"id":1,"price":1.5,"name":"a"}"#, Ok(&[r#"{"id":1,"price":1.5,"name":"a"}"#])),
            (
                r#"[{"id":2,"price":2},{"price":3,"id":3,"name":null}]"#,
                Ok(&[r#"{"id":2,"price":2.0,"name":null}"#, r#"{"id":3,"price":3.0,"name":null}"#]),
            ),
            (r#"{"id":"x","price":1}"#, Err("rejected")),
            ("nope", Err("bad_frame")),
            ("[]", Err("bad_frame")),
            ("\"s\"", Err("bad_frame")),
            ("1", Err("bad_frame")),
            ("null", Err("bad_frame")),
            ("[1]", Err("bad_frame")),
            (r#"{"id":4}"#, Err("rejected")),
            ("{}", Err("rejected")),
            (r#"{"id":5,"price":1,"zz":1}"#, Err("rejected")),
            (r#"[{"id":7,"price":7},{"id":"bad","price":1}]"#, Err("rejected")),
            (r#"{"id":8,"price":1e400}"#, Err("bad_frame")),
            (r#"{"id":9,"price":NaN}"#, Err("bad_frame")),
            (r#"{"id":10,"price":1,"streamcast_ts":1}"#, Err("rejected")),
            (r#"{"id":10,"price":1,"litelink_offset":1}"#, Err("rejected")),
            (r#"[51,{"id":1,"price":1}]"#, Err("bad_frame")),
            (r#"[{"id":"x","price":1},null]"#, Err("bad_frame")),
            (r#"{"id":"x","id":1,"price":1}"#, Ok(&[r#"{"id":1,"price":1.0,"name":null}"#])),
            (r#"{"id":1,"price":1,"id":"x"}"#, Err("rejected")),
        ],
    );
}

#[test]
fn exactly_once_frame_test_vectors() {
    let row = r#"{"id":1,"price":1.5}"#;
    let schema = sample_schema();
    let first_seq = |frame: &str| match PublishFrameParser::new().parse(
        Some(&schema),
        PublishFrameFormat::ExactlyOnce,
        frame.as_bytes(),
    ) {
        Ok(frame) => frame.first_seq,
        Err(_) => None,
    };
    assert_eq!(first_seq(&format!("[1,{row}]")), Some(SequenceNumber::Small(1)));
    assert_eq!(first_seq(&format!("[2,[{row},{row}]]")), Some(SequenceNumber::Small(2)));
    assert_eq!(first_seq(&format!("[9223372036854775808,{row}]")), Some(SequenceNumber::Small(1 << 63)));
    assert_eq!(
        first_seq(&format!("[18446744073709551616,{row}]")),
        Some(SequenceNumber::Huge("18446744073709551616".to_owned()))
    );
    for seq in ["0", "-1", "true", "1.0", "\"1\"", "null", "-18446744073709551616"] {
        assert_eq!(
            parse_both_ways(Some(&schema), PublishFrameFormat::ExactlyOnce, format!("[{seq},{row}]")),
            Err("bad_frame"),
            "{seq}"
        );
    }
    for frame in [row, "[6]", "[6,[]]", "[6,5]", "[6,[5]]", "[]", "6", &format!("[6,{row},1]"), &format!("[{row}]")] {
        assert_eq!(parse_both_ways(Some(&schema), PublishFrameFormat::ExactlyOnce, frame), Err("bad_frame"), "{frame}");
    }
}

#[test]
fn fast_path_validates_the_sequence_number() {
    let row = r#"{"id":1,"price":1.5,"name":null}"#;
    for (seq, expected) in [("1", Ok(vec![row.to_owned()])), ("0", Err("bad_frame")), ("01", Err("bad_frame"))] {
        assert_eq!(
            parse_both_ways(Some(&sample_schema()), PublishFrameFormat::ExactlyOnce, format!("[{seq},{row}]")),
            expected,
            "{seq}"
        );
    }
}

#[test]
fn keys_are_compared_in_full() {
    for length in 1..=24 {
        let name = "a".repeat(length);
        let document = format!(r#"{{"properties":{{"{name}":{{"type":"integer"}}}},"required":["{name}"]}}"#);
        let schema = Schema::compile_text(&document, true).unwrap();
        // With a space, the key is not matched as part of an exact canonical prefix.
        for space in ["", " "] {
            let row = |key: &str| {
                parse_both_ways(Some(&schema), PublishFrameFormat::Plain, format!(r#"{{"{key}":{space}1}}"#))
            };
            assert_eq!(row(&name), Ok(vec![format!(r#"{{"{name}":1}}"#)]));
            for position in 0..length {
                let other = format!("{}b{}", &name[..position], &name[position + 1..]);
                assert_eq!(row(&other), Err("rejected"), "{other}");
            }
        }
    }
}

#[test]
fn duplicate_keys_are_merged_at_any_object_size() {
    let map = r#"{"properties":{"m":{"type":"object","additionalProperties":{"type":"integer"}}},"required":["m"]}"#;
    let schema = Schema::compile_text(map, true).unwrap();
    for count in 0..40 {
        let others = (0..count).map(|key| format!(r#","k{key}":0"#)).collect::<Vec<_>>().concat();
        let (sent, stored) = (format!(r#"{{"m":{{"a":1{others},"a":2}}}}"#), format!(r#"{{"m":{{"a":2{others}}}}}"#));
        for schema in [None, Some(&schema)] {
            assert_eq!(parse_both_ways(schema, PublishFrameFormat::Plain, &sent), Ok(vec![stored.clone()]));
        }
    }
}

#[test]
fn schemaless_frames_are_canonicalized() {
    check(
        None,
        PublishFrameFormat::Plain,
        &[
            (" \t\r\n{\"a\":1}\r\n\t ", Ok(&[r#"{"a":1}"#])),
            (r#"{ "a" : [ 1 , 2 ] }"#, Ok(&[r#"{"a":[1,2]}"#])),
            (r#"{"a":"\/\ud83d\ude00\u0000\u001f\u00e9"}"#, Ok(&["{\"a\":\"/\u{1f600}\\u0000\\u001f\u{e9}\"}"])),
            (r#"{"a":1,"b":2,"a":3}"#, Ok(&[r#"{"a":3,"b":2}"#])),
            (r#"{"m":{"x":1,"y":2,"x":3}}"#, Ok(&[r#"{"m":{"x":3,"y":2}}"#])),
            (
                r#"{"a":123456789012345678901234567890,"b":18446744073709551615}"#,
                Ok(&[r#"{"a":123456789012345678901234567890,"b":18446744073709551615}"#]),
            ),
            (r#"{"a":-0,"b":-0.0,"c":0e10,"d":1e-400}"#, Ok(&[r#"{"a":0,"b":-0.0,"c":0.0,"d":0.0}"#])),
            (r#"{"":1}"#, Ok(&[r#"{"":1}"#])),
            (
                r#"[{"streamcast_ts":1},{"litelink_offset":2},{}]"#,
                Ok(&[r#"{"streamcast_ts":1}"#, r#"{"litelink_offset":2}"#, "{}"]),
            ),
            (r#"{"a":1,}"#, Err("bad_frame")),
            (r#"[[{"a":1}]]"#, Err("bad_frame")),
            ("", Err("bad_frame")),
            ("\u{feff}{}", Err("bad_frame")),
            ("{\"a\":\"\\ud800\"}", Err("bad_frame")),
            ("{\"a\":\"\n\"}", Err("bad_frame")),
            ("\u{b}{}", Err("bad_frame")),
            ("\u{c}{}", Err("bad_frame")),
        ],
    );
    assert_eq!(parse_both_ways(None, PublishFrameFormat::Plain, b"{\"a\":\"\xff\"}"), Err("bad_frame"));
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth: usize| format!("{{\"a\":{}{}}}", "[".repeat(depth), "]".repeat(depth));
    for depth in [MAX_DEPTH - 5, MAX_DEPTH - 4, MAX_DEPTH - 3, MAX_DEPTH - 2, MAX_DEPTH - 1] {
        assert!(parse_both_ways(None, PublishFrameFormat::Plain, nested(depth)).is_ok(), "{depth}");
    }
    for depth in [MAX_DEPTH, MAX_DEPTH + 1, 100_000] {
        assert_eq!(parse_both_ways(None, PublishFrameFormat::Plain, nested(depth)), Err("bad_frame"), "{depth}");
    }
}

#[test]
fn a_frame_cannot_grow_without_bound() {
    let columns: Vec<String> =
        (0..200).map(|index| format!("\"column_{index:040}\":{{\"type\":[\"integer\",\"null\"]}}")).collect();
    let schema = Schema::compile_text(&format!("{{\"properties\":{{{}}}}}", columns.join(",")), true).unwrap();
    let frame = |rows: usize| format!("[{}]", vec!["{}"; rows].join(","));
    assert!(parse_both_ways(Some(&schema), PublishFrameFormat::Plain, frame(100)).is_ok());
    assert_eq!(parse_both_ways(Some(&schema), PublishFrameFormat::Plain, frame(10_000)), Err("rejected"));
    // The limit also applies to a single row that expands through a list of structs.
    let within = format!("{{\"type\":\"object\",\"properties\":{{{}}}}}", columns.join(","));
    let list = format!("{{\"properties\":{{\"l\":{{\"type\":\"array\",\"items\":{within}}}}},\"required\":[\"l\"]}}");
    let schema = Schema::compile_text(&list, true).unwrap();
    let row = |items: usize| format!("{{\"l\":[{}]}}", vec!["{}"; items].join(","));
    assert!(parse_both_ways(Some(&schema), PublishFrameFormat::Plain, row(100)).is_ok());
    assert_eq!(parse_both_ways(Some(&schema), PublishFrameFormat::Plain, row(300_000)), Err("rejected"));
}

/// Generates JSON frames, some with an inserted or changed byte or a truncation.
fn mutated_frame() -> impl Strategy<Value = Vec<u8>> {
    let leaf = prop_oneof![
        "[-]?(0|[1-9][0-9]{0,25})([.][0-9]{1,25})?([eE][-+]?[0-9]{1,3})?",
        "\"([a-z\u{e9}\u{1f600}]|\\\\[\"\\\\/bfnrt]|\\\\u[0-9a-fA-F]{4}|\\\\ud83d\\\\ude00){0,8}\"",
        Just("null".to_owned()),
        Just("true".to_owned()),
    ];
    let value = leaf.prop_recursive(4, 24, 4, |inner| {
        let key = proptest::sample::select(vec!["a", "b", "\\u0061", "", "id", "price", "name"]);
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(|items| format!("[ {}]", items.join(" ,"))),
            proptest::collection::vec((key, inner), 0..4).prop_map(|entries| {
                let members: Vec<String> = entries.iter().map(|(key, value)| format!("\"{key}\":{value}")).collect();
                format!("{{{}}}", members.join(","))
            }),
        ]
    });
    let mutations = proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>(), 0..3u8), 0..2);
    (value, mutations).prop_map(|(text, mutations)| {
        let mut bytes = text.into_bytes();
        for (position, byte, how) in mutations {
            let position = position.index(bytes.len() + 1);
            match how {
                0 => bytes.insert(position, byte),
                1 => bytes.truncate(position),
                _ => {
                    if let Some(old) = bytes.get_mut(position) {
                        *old = byte;
                    }
                }
            }
        }
        bytes
    })
}

const FLAT_SCHEMA: &str = r#"{"type":"object","properties":{"n":{"type":"integer"},"i":{"type":"integer","format":"int32"},
    "x":{"type":"number"},"s":{"type":["string","null"]},"a column of a long name":{"type":"boolean"}},
    "required":["n","i","x","a column of a long name"]}"#;

/// Generates frames for [`FLAT_SCHEMA`] that are in or near canonical form.
fn nearly_canonical() -> impl Strategy<Value = String> {
    let number = "-?(0|[1-9][0-9]{0,17}|0[0-9])([.](0|0{0,5}[0-9]{1,16}))?(e[0-9])?";
    let integer = "-?(0|[1-9][0-9]{0,20}|0[0-9])";
    let string = "\"([ -~]|[a-z\u{7f}\u{e9}\u{1f600}]{0,9}|\\PC){0,12}\"";
    let row = (integer, integer, number, prop_oneof![6 => string, 1 => "null"], "true|false|null|1").prop_map(
        |(n, i, x, s, b)| format!("{{\"n\":{n},\"i\":{i},\"x\":{x},\"s\":{s},\"a column of a long name\":{b}}}"),
    );
    (proptest::collection::vec(row, 1..4), 0..8u8).prop_map(|(rows, shape)| match shape {
        0 => rows.join(","),
        1 => format!("[{}", rows.join(",")),
        2 => format!("[{}, {}]", rows[0], rows[0]),
        3 => format!("[7,{}]", rows[0]),
        4 => format!("[7,[{}]]", rows.join(",")),
        5 => rows[0].clone(),
        _ => format!("[{}]", rows.join(",")),
    })
}

#[test]
fn canonical_rows_are_copied_and_others_are_not() {
    let schema = Schema::compile_text(FLAT_SCHEMA, true).unwrap();
    let row = |x: &str, s: &str| format!(r#"{{"n":-12,"i":0,"x":{x},"s":{s},"a column of a long name":true}}"#);
    // "Copied" means that the fast path accepts the row and leaves it unchanged.
    let is_copied = |row: &str| {
        let rows = copy_canonical(&schema, PublishFrameFormat::Plain, format!("[{row},{row}]").as_bytes())
            .map(|frame| frame.rows);
        let numbered = copy_canonical(&schema, PublishFrameFormat::ExactlyOnce, format!("[5,{row}]").as_bytes());
        let single = copy_canonical(&schema, PublishFrameFormat::Plain, row.as_bytes());
        assert_eq!(
            rows.is_some(),
            single.is_some() && numbered.is_some_and(|it| it.first_seq == Some(SequenceNumber::Small(5)))
        );
        let _ = parse_both_ways(Some(&schema), PublishFrameFormat::Plain, row);
        rows.is_some_and(|rows| rows.iter().eq([row.as_bytes(); 2]))
    };
    for x in [
        "0.0",
        "-0.0",
        "1.5",
        "52.0",
        "1000000000000000.0",
        "1234567.123456789",
        "0.014700000000000001",
        "2.5e-7",
        "0.00001",
        "0.0000123456789012345",
        "99999.0123456789",
    ] {
        assert!(is_copied(&row(x, "\"a\"")), "{x}");
    }
    for x in [
        "1",
        "1.50",
        "1.00",
        ".5",
        "1.",
        "01.5",
        "0.000001",
        "2.50e-7",
        "1e3",
        "1.5e3",
        "0.01470000000000000100",
        "1e400",
        "inf",
        "1.5 ",
        "null",
        "\"\"",
    ] {
        assert!(!is_copied(&row(x, "\"a\"")), "{x}");
    }
    for s in ["\"\"", "null", "\"seven!!\"", "\"eight!!!\"", "\"nine!!!!!\"", "\"caf\u{e9} \u{1f600} and so on\""] {
        assert!(is_copied(&row("1.5", s)), "{s}");
    }
    assert!(is_copied(&row("1.5", r#""a long text with \" and \\\b\t\n\f\r in it\\""#)));
    for s in ["\"\\u0061\"", "\"\\/\"", "\"\\\"", "\"\t\"", "\"a long text\u{1}\"", "7", "nul"] {
        assert!(!is_copied(&row("1.5", s)), "{s}");
    }
    assert!(is_copied(&row("1.5", "null").replace("true", "false")));
    assert!(!is_copied(&row("1.5", "null").replace("true", "1")));
    assert!(copy_canonical(&schema, PublishFrameFormat::Plain, b"[]").is_none());
    let not_utf8 = row("1.5", "\"\u{e9}\"").into_bytes().into_iter().filter(|byte| *byte != 0xa9).collect::<Vec<_>>();
    assert!(copy_canonical(&schema, PublishFrameFormat::Plain, &not_utf8).is_none());
}

#[test]
fn fast_path_accepts_common_serializer_output() {
    let schema = r#"{"properties":{"a":{"type":["integer","null"]},"f":{"type":["number","null"],"format":"float"},
        "h":{"type":["string","null"],"contentEncoding":"base16"},"l":{"type":["array","null"],"items":{"type":"object",
        "properties":{"x":{"type":"number"},"i":{"type":["integer","null"],"format":"int32"}},"required":["x"]}}}}"#;
    let schema = Schema::compile_text(schema, true).unwrap();
    for (frame, expected) in [
        ("{\"a\":1767225600000000000}\n", r#"{"a":1767225600000000000,"f":null,"h":null,"l":null}"#),
        (r#"{"f": 0.1, "h": "00ff"}"#, r#"{"a":null,"f":0.10000000149011612,"h":"00ff","l":null}"#),
        (
            r#"[{"l": [{"x": 5}, {"x": 1e-07, "i": 1767225600}]}]"#,
            r#"{"a":null,"f":null,"h":null,"l":[{"x":5.0,"i":null},{"x":1e-7,"i":1767225600}]}"#,
        ),
    ] {
        let copied = copy_canonical(&schema, PublishFrameFormat::Plain, frame.as_bytes()).expect(frame);
        assert_eq!(String::from_utf8_lossy(copied.rows.row(0)), expected);
        assert_eq!(Ok(copied), parse_strict(Some(&schema), PublishFrameFormat::Plain, frame.as_bytes()));
    }
    for frame in [
        r#","f":1.0}"#,
        r#"{,"f":1.0}"#,
        r#"{"a":1{"f":1.0}"#,
        r#"{"a":1,}"#,
        r#"{"f":1.0,"a":1,"f":2.0}"#,
        r#"{"a":1,"a":2}"#,
        r#"{"a":9223372036854775808}"#,
        r#"{"f":16777217}"#,
        r#"{"f":-0}"#,
        r#"{"f":0.0000000000000000000000000000001e31}"#,
        r#"{"l":[{"x":1e1},{"x":1e1},{"x":1e1},{"x":1e1},{"x":1e1}]}"#,
        r#"{"f":3.4028236e38}"#,
        r#"{"h":"0F"}"#,
        r#"{"l":[{"i":1}]}"#,
        r#"{"l":[{"x":1,"i":2147483648}]}"#,
        r#"{"l":[{"x":1},]}"#,
        "{\"a\":1}\u{c}",
    ] {
        assert_eq!(copy_canonical(&schema, PublishFrameFormat::Plain, frame.as_bytes()), None, "{frame}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn fast_path_matches_strict_parser(frame in nearly_canonical()) {
        let schema = Schema::compile_text(FLAT_SCHEMA, true).unwrap();
        for numbering in [PublishFrameFormat::Plain, PublishFrameFormat::ExactlyOnce] {
            let _ = parse_both_ways(Some(&schema), numbering, &frame);
        }
    }

    #[test]
    fn decimals_are_copied_only_in_their_shortest_form(
        text in "-?(0|[1-9][0-9]{0,14})[.](0{0,5}[0-9]{0,14}[1-9]|0)(e-?[0-9]{1,2})?",
    ) {
        let schema = Schema::compile_text(r#"{"properties":{"x":{"type":"number"}},"required":["x"]}"#, true).unwrap();
        let _ = parse_both_ways(Some(&schema), PublishFrameFormat::Plain, format!("{{\"x\":{text}}}"));
    }

    #[test]
    fn simd_parser_matches_strict_parser(frame in mutated_frame()) {
        let schema = sample_schema();
        for numbering in [PublishFrameFormat::Plain, PublishFrameFormat::ExactlyOnce] {
            let _ = parse_both_ways(None, numbering, &frame);
            let _ = parse_both_ways(Some(&schema), numbering, &frame);
        }
    }

    #[test]
    fn doubles_are_read_exactly(text in "-?(0|[1-9][0-9]{0,30})([.][0-9]{1,30})?([eE][-+]?[0-9]{1,3})?") {
        let frame = format!("{{\"a\":[{text}]}}");
        let list = r#"{"properties":{"a":{"type":"array","items":{"type":"number"}}},"required":["a"]}"#;
        let schema = Schema::compile_text(list, true).unwrap();
        // Without a schema, the parsers must agree on the digits that they keep.
        if parse_both_ways(None, PublishFrameFormat::Plain, &frame).is_ok() && text.contains(['.', 'e', 'E']) {
            let rows = parse_both_ways(Some(&schema), PublishFrameFormat::Plain, &frame).unwrap();
            let expected = ryu::Buffer::new().format_finite(text.parse::<f64>().unwrap()).to_owned();
            prop_assert_eq!(&rows[0], &format!("{{\"a\":[{expected}]}}"));
        }
    }
}

#[test]
fn buffers_are_freed_after_a_large_frame() {
    let mut parser = PublishFrameParser::new();
    let frame = format!("{{\"a\":\"{}\"}}", "x".repeat(4 * MAX_RETAINED_FRAME_BYTES));
    for _ in 0..2 {
        let rows = parser.parse(None, PublishFrameFormat::Plain, frame.as_bytes()).unwrap().rows;
        assert_eq!(rows.row(0), frame.as_bytes());
        assert!(parser.input.capacity() < 2 * INITIAL_BUFFER_BYTES);
    }
}

#[test]
fn parser_keeps_no_state_between_frames() {
    let mut parser = PublishFrameParser::new();
    for frame in ["{\"a\":\"\\u0041long enough to leave something behind\"}", "{", "{\"b\":1}", "", "{}"] {
        let fresh = PublishFrameParser::new().parse(None, PublishFrameFormat::Plain, frame.as_bytes());
        assert_eq!(parser.parse(None, PublishFrameFormat::Plain, frame.as_bytes()), fresh);
    }
}
