//! Tests of validator semantics and cost limits.

use std::time::Duration;

use super::*;
use crate::ErrorKind;

fn compile_new(source: &str) -> Result<CelValidator, RequestError> {
    CelValidator::compile_new(source, &Arc::default())
}

fn compile_stored(source: &str) -> Result<CelValidator, RequestError> {
    CelValidator::compile_stored(source, &Arc::default())
}

fn rows(texts: &[&str]) -> RowBatch {
    let mut batch = RowBatch::default();
    for text in texts {
        batch.body.extend_from_slice(text.as_bytes());
        batch.body.push(b'\n');
        batch.ends.push(batch.body.len() as u32);
    }
    batch
}

fn failing(source: &str, texts: &[&str]) -> Vec<u64> {
    let validator = compile_stored(source).expect("compiles");
    match validator.check(&rows(texts), None, Instant::now() + Duration::from_secs(20)) {
        Ok(()) => Vec::new(),
        Err(error) => {
            assert_eq!(error.code, "validation_failed", "{error}");
            let details = error.details.expect("details");
            let failures = details["failures"].as_array().expect("a list").clone();
            failures.iter().map(|failure| failure["index"].as_u64().expect("an index")).collect()
        }
    }
}

#[test]
fn entries_pass_if_the_expression_is_true() {
    let users = [r#"{"user_id":"u","n":3}"#, r#"{"user_id":"","n":4}"#, r#"{"n":5}"#, r#"{"user_id":7,"n":1.5}"#];
    assert_eq!(failing(r#"entry.user_id != """#, &users), [1, 2]);
    assert_eq!(failing("has(entry.user_id) && entry.n > 2", &users), [2, 3]);
    assert_eq!(failing("entry.n", &users), [0, 1, 2, 3]);
    assert_eq!(failing("entry.l.all(x, x > 0 && x < 10)", &[r#"{"l":[1,2]}"#, r#"{"l":[1,20]}"#, r#"{"l":[]}"#]), [1]);
    assert_eq!(failing("entry.a.b[1] == null", &[r#"{"a":{"b":[1,null]}}"#]), [0_u64; 0]);
    assert_eq!(failing("entry.s.matches('^[a-z]+$')", &[r#"{"s":"abc"}"#, r#"{"s":"aBc"}"#]), [1]);
    assert_eq!(failing("matches(entry.s, entry.p)", &[r#"{"s":"a1","p":"^a\\d$"}"#, r#"{"s":"a","p":"("}"#]), [1]);
    assert_eq!(failing("entry.big > 18446744073709551614u", &[r#"{"big":18446744073709551615}"#]), [0_u64; 0]);
}

#[test]
fn type_names_can_be_compared() {
    let rows = [r#"{"a":1}"#, r#"{"a":1.5}"#, r#"{"a":"s"}"#, r#"{"a":null}"#, r#"{"a":[1]}"#, r#"{"a":{}}"#];
    for (index, name) in ["int", "double", "string", "null_type", "list", "map"].into_iter().enumerate() {
        let others: Vec<u64> = (0..6).filter(|other| *other != index as u64).collect();
        assert_eq!(failing(&format!("type(entry.a) == {name}"), &rows), others, "{name}");
    }
    let stamp = "type(timestamp(entry.t)) == google.protobuf.Timestamp";
    assert_eq!(failing(stamp, &[r#"{"t":"2026-01-02T03:04:05Z"}"#, r#"{"t":"x"}"#]), [1]);
    assert_eq!(failing("entry.l.all(int, int > 1)", &[r#"{"l":[2]}"#, r#"{"l":[1]}"#]), [1]);
}

#[test]
fn times_are_in_utc_unless_a_zone_is_named() {
    let rows = [r#"{"t":"2026-01-02T01:00:00+02:00"}"#, r#"{"t":"2026-01-02T01:00:00Z"}"#, r#"{"t":1767308400}"#];
    assert_eq!(failing("timestamp(entry.t).getDate() == 1 && timestamp(entry.t).getHours() == 23", &rows), [1]);
    assert_eq!(failing("timestamp(entry.t).getHours('+02:00') == 1", &rows), [1]);
    assert_eq!(
        failing("timestamp(timestamp(entry.t)) - duration('1h') == timestamp('2026-01-01T22:00:00Z')", &rows),
        [1]
    );
}

#[test]
fn durations_reject_trailing_text() {
    let short = "duration(duration(entry.d)) <= duration('1h')";
    let row = |text: &str| format!(r#"{{"d":"{text}"}}"#);
    for text in ["0", "1h", "-2h", "+1s", "59m59.5s", ".5h", "1ms2us3ns"] {
        assert!(failing(short, &[&row(text)]).is_empty(), "{text}");
    }
    for text in ["", "1h1ns", "1h999d", "1h30", "1hour", "1s ", "2h-1h", "1.2.3s", "h"] {
        assert_eq!(failing(short, &[&row(text)]), [0], "{text}");
    }
    let many = format!("duration(entry.d) in [{}]", ["duration('1s')"; 200].join(","));
    assert!(failing(&many, &[&row("1s")]).is_empty(), "two steps each");
}

#[test]
fn invalid_expressions_are_rejected() {
    let deep = "entry.l.all(a, a.all(b, b.all(c, c > 0)))";
    let long = format!("entry.a == \"{}\"", "x".repeat(MAX_EXPRESSION_BYTES));
    let many = vec!["entry.a == 1"; 200].join(" || ");
    for source in [
        "",
        "entry.",
        "entry.a ==",
        "other.a == 1",
        "entry.all(x, y > 1)",
        "f(entry)",
        "google.a",
        "min(1, 2) == 1",
        "entry.a.matches('(')",
        "duration('1h 30m') > duration(entry.d)",
        ".duration(entry.d) > duration('1h')",
    ]
    .into_iter()
    .chain([deep, &long, &many])
    {
        let error = compile_new(source).expect_err(source);
        assert_eq!((error.kind, error.code), (ErrorKind::Invalid, "invalid_validator"), "{source}: {error}");
    }
}

#[test]
fn costly_entry_fails_without_evaluation() {
    let numbers = vec!["1"; 100_000].join(",");
    let entry = format!(r#"{{"l":[{numbers}]}}"#);
    let started = Instant::now();
    assert_eq!(failing("entry.l.all(x, entry.l.all(y, x == y))", &[&entry, r#"{"l":[1,1]}"#]), [0]);
    let text = format!(r#"{{"s":"{}","l":[{numbers}]}}"#, "x".repeat(100_000));
    assert_eq!(failing("size(entry.l.map(x, entry.s + entry.s)) > 0", &[&text]), [0]);
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
}

#[test]
fn loop_cost_follows_actual_item_sizes() {
    let of = |name: &str, item: &str, count: usize| format!(r#"{{"{name}":[{}],"n":1}}"#, vec![item; count].join(","));
    let started = Instant::now();
    for (usual, entry) in [
        (
            "entry.orders.all(o, o.lines.all(l, l.qty > 0 && l.price > 0.0))",
            of("orders", &of("lines", r#"{"sku":"a","qty":1,"price":2.5}"#, 3), 1_000),
        ),
        (r#"entry.items.all(i, i.tags.all(t, t in ["a","b"]))"#, of("items", r#"{"tags":["a","b"]}"#, 1_000)),
        ("entry.items.all(i, i.tags.all(t, t in i.known))", of("items", r#"{"tags":["a"],"known":["b","a"]}"#, 1_000)),
        ("entry.points.all(p, p.all(c, c >= -180.0 && c <= 180.0))", of("points", "[1.5,2.5]", 1_000)),
        ("entry.rows.map(r, r.map(c, c * 2)).size() > 0", of("rows", "[1,2,3]", 1_000)),
        ("entry.mails.all(m, m.matches('^[^@]+@[^@]+$'))", of("mails", r#""someone@example.com""#, 1_000)),
        ("entry.l.all(x, x < size(entry.l) && entry.l[0] == x)", of("l", "1", 10_000)),
    ] {
        assert_eq!(failing(usual, &[&entry]), [0_u64; 0], "{usual}");
    }
    // One large item among many small ones.
    let mixed = format!(r#"{{"rows":[{},{}]}}"#, vec!["[1]"; 1_000].join(","), of("l", "1", 1_000));
    assert_eq!(failing("entry.rows.all(r, r.all(c, c != 7))", &[&mixed]), [0_u64; 0]);
    // A single operation in a loop body can traverse the whole entry on every iteration.
    let text = format!(r#"{{"l":[{}],"s":"{}","t":{{"a":1}}}}"#, vec!["1"; 10_000].join(","), "x".repeat(400_000));
    for costly in [
        "entry.l.all(x, !entry.s.contains('xy'))",
        "entry.l.exists(x, entry.l == [entry.s])",
        "entry.l.exists(x, entry.l - x == x)",
        "entry.l.exists(x, entry.l[x + 0.5] == x)",
        "entry.l.exists(x, entry.l[0.5] == x)",
        "entry.l.exists(x, entry['l'] == [x])",
        "entry.l.exists(x, entry.?l.hasValue() && x == 0)",
        "[optional.of(entry)].all(o, entry.l.exists(x, o.l.hasValue() && x == 0))",
        "[optional.of(entry)].all(o, entry.l.exists(x, o['s'].hasValue() && o['l'].hasValue() && x == 0))",
        "entry.l.exists(x, entry.s.matches('y'))",
        "entry.l.all(x, !(entry.s in entry.t))",
        "entry.l.all(x, 'a'.matches(string(x)) || true)",
    ] {
        assert_eq!(failing(costly, &[&text]), [0], "{costly}");
    }
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
}

#[test]
fn exponential_growth_is_rejected_before_evaluation() {
    let started = Instant::now();
    let doubled = |times| format!("size([\"xxxxxxxxxx\"]{}[0]) > 0", ".map(a, a + a)".repeat(times));
    assert_eq!(failing(&doubled(2), &[r#"{"a":1}"#]), [0_u64; 0]);
    assert_eq!(failing(&doubled(24), &[r#"{"a":1}"#]), [0]);
    let lists = format!("[[0, 0]]{}.all(a, a.all(b, b == 0))", ".map(a, a + a)".repeat(20));
    assert_eq!(failing(&lists, &[r#"{"a":1}"#]), [0]);
    let optional = format!("optional.of('xxxxxxxxxx'){}.hasValue()", ".optMap(a, a + a)".repeat(24));
    assert_eq!(failing(&optional, &[r#"{"a":1}"#]), [0]);
    let tripled = format!("optional.of(1){}.hasValue()", ".optMap(a, [a, a, a])".repeat(20));
    assert_eq!(failing(&tripled, &[r#"{"a":1}"#]), [0]);
    // Nested lists multiply in size, and a map literal is rebuilt on every iteration.
    let numbers = vec!["1"; 14_000].join(",");
    assert_eq!(failing("size(entry.l.map(x, entry.l)) > 0", &[&format!(r#"{{"l":[{numbers}]}}"#)]), [0]);
    let pairs: Vec<String> = (0..225).map(|pair| format!("{pair}:{pair}")).collect();
    let maps = format!("size(entry.l.map(i, entry.l.map(j, {{{}}}))) > 0", pairs.join(","));
    let numbers = vec!["1"; 180].join(",");
    assert_eq!(failing(&maps, &[&format!(r#"{{"l":[{numbers}]}}"#)]), [0]);
    let bytes = format!("optional.of(b'{}'){}.hasValue()", "x".repeat(3_000), ".optMap(a, a + a)".repeat(18));
    assert_eq!(failing(&bytes, &[r#"{"a":1}"#]), [0]);
    let numbers = vec!["0"; 500_000].join(",");
    let copies = format!("size([{}]) > 0", vec!["entry"; 500].join(","));
    assert_eq!(failing(&copies, &[&format!(r#"{{"l":[{numbers}]}}"#)]), [0]);
    let numbers = vec!["0"; 6_600].join(",");
    let copies = format!("entry.l.all(x, size([{}]) > 0)", vec!["entry"; 100].join(","));
    assert_eq!(failing(&copies, &[&format!(r#"{{"l":[{numbers}]}}"#)]), [0]);
    // Fields of the entry are charged at their actual size.
    let items = vec![r#"{"cur":"EUR","sku":"0123456789","n":1,"m":2}"#; 500].join(",");
    let shop = format!(r#"{{"cur":"USD","prefix":"a","allowed":["a0123456789"],"items":[{items}]}}"#);
    for usual in [
        "entry.items.map(i, has(i.cur) ? i.cur : entry.cur).all(c, c in ['EUR', 'USD'])",
        "entry.items.map(i, entry.prefix + i.sku).all(k, k in entry.allowed)",
    ] {
        assert_eq!(failing(usual, &[&shop]), [0_u64; 0], "{usual}");
    }
    // List and map literals are charged at their actual size.
    let kinds: Vec<String> = (0..10).map(|kind| format!("'kind {kind}'")).collect();
    let known = format!("entry.items.all(i, [{}].exists(c, c == i.kind))", kinds.join(", "));
    let items = vec![r#"{"kind":"kind 7","n":1}"#; 60].join(",");
    assert_eq!(failing(&known, &[&format!(r#"{{"items":[{items}]}}"#)]), [0_u64; 0]);
    let pairs: Vec<String> = (0..20).map(|kind| format!("'kind {kind}': {kind}")).collect();
    let least = format!("entry.items.all(i, i.n <= {{{}}}[i.kind])", pairs.join(", "));
    assert_eq!(failing(&least, &[&format!(r#"{{"items":[{items}]}}"#)]), [0_u64; 0]);
    let allowed = "entry.items.all(i, {'a': ['x', 'y'], 'kind 7': ['z', '1']}[i.kind].exists(v, v != i.kind))";
    assert_eq!(failing(allowed, &[&format!(r#"{{"items":[{items}]}}"#)]), [0_u64; 0]);
    // Chained `map` calls that only pass items through do not inflate the estimate.
    let passed = format!("entry.l{}.all(a, a > 0)", ".map(a, a)".repeat(10));
    let numbers = vec!["1"; 1_000].join(",");
    assert_eq!(failing(&passed, &[&format!(r#"{{"l":[{numbers}]}}"#)]), [0_u64; 0]);
    assert!(started.elapsed() < Duration::from_secs(30), "{:?}", started.elapsed());
}

#[test]
fn literal_regexes_compile_once_and_dynamic_ones_are_limited() {
    // This regex takes milliseconds to compile, so compiling it for each row would exceed the deadline.
    let source = r"entry.id.matches('^[\\pL.-]{1,128}$') && !entry.id.matches('^b')";
    let validator = compile_stored(source).expect("compiles");
    assert_eq!(validator.patterns.len(), 2);
    assert_eq!(failing(source, &vec![r#"{"id":"a-b"}"#; 20_000]), [0_u64; 0]);
    assert_eq!(failing("entry.id.matches(entry.p)", &[r#"{"id":"a","p":"^[\\pL.-]{1,128}$"}"#]), [0]);
    // A stored validator with an invalid regex still compiles; only the entries fail.
    assert_eq!(failing("entry.id.matches('(')", &[r#"{"id":"a"}"#]), [0]);
}

#[test]
fn live_operands_add_up_in_the_memory_estimate() {
    let entry = format!(r#"{{"l":[{}],"s":"{}"}}"#, vec!["0"; 100].join(","), "x".repeat(100_000));
    let nested =
        |levels| (0..levels).fold("true".to_owned(), |inner, _| format!("entry.l.map(x, entry.s) != ({inner})"));
    assert_eq!(failing(&nested(2), &[&entry]), [0_u64; 0]);
    assert_eq!(failing(&nested(10), &[&entry]), [0]);
    let one_by_one = ["size(entry.l.map(x, entry.s)) > 0"; 10].join(" && ");
    assert_eq!(failing(&one_by_one, &[&entry]), [0_u64; 0]);
}

#[test]
fn live_errors_add_up_in_the_memory_estimate() {
    let entry = format!(r#"{{"l":[{}]}}"#, vec!["0"; 50_000].join(","));
    let nested =
        |operand: &str, levels| (0..levels).fold("true".to_owned(), |inner, _| format!("{operand} || ({inner})"));
    assert_eq!(failing(&nested("entry - entry", 2), &[&entry]), [0_u64; 0]);
    assert_eq!(failing(&nested("entry - entry", 20), &[&entry]), [0]);
    assert_eq!(failing(&nested("has({entry: 1}.a)", 30), &[&entry]), [0]);
    let chain = format!("''{} || true", ".contains([entry])".repeat(30));
    assert_eq!(failing(&chain, &[&entry]), [0]);
    for harmless in ["entry < entry", "entry != entry", "size(entry.l) < 0", "entry.l[0] > 0"] {
        assert_eq!(failing(&nested(harmless, 20), &[&entry]), [0_u64; 0], "{harmless}");
    }
}

#[test]
fn hidden_costs_are_counted() {
    let list = |item: &str, items| format!("[{}]", vec![item; items].join(","));
    let doubled = |list: &str, times| format!("size({list}{}) > 0", ".map(a,a+a)".repeat(times));
    let twice = |step: String| format!("entry.l.all(x, entry.l.all(y, {step} != 0))");
    let nothings = format!("[{{}}.?a].map(z,{})", list("z", 300));
    let deep = format!("{}0{}", r#"{"a":"#.repeat(30), "}".repeat(30));
    for (validator, items) in [
        (doubled(&nothings, 13), 0),
        (doubled("[string(5e-324)]", 18), 0),
        (twice(list(&format!("entry.deep{}", ".a".repeat(30)), 8)), 950),
        (twice(list("duration(entry.d)", 100)), 230),
        (twice(list("duration(y)", 100)), 200),
    ] {
        let long = format!("{:?}", "1s".repeat(64));
        let item = if validator.contains("(y)") { &long } else { "0" };
        let entry = format!(r#"{{"l":{},"deep":{deep},"d":{long}}}"#, list(item, items));
        assert_eq!(failing(&validator, &[&entry]), [0], "{validator}");
    }
}

#[test]
fn duration_length_is_limited() {
    let entry = |seconds: usize| format!(r#"{{"s":"{}"}}"#, "1s".repeat(seconds));
    assert_eq!(failing("duration(entry.s) > duration('0')", &[&entry(64), &entry(65)]), [1]);
}

#[test]
fn field_cost_is_independent_of_access_syntax() {
    let entry =
        format!(r#"{{"c":"x","items":[{}]}}"#, vec![r#"{"id":1,"sku":"0123456789","n":1,"m":2}"#; 4_000].join(","));
    for usual in [
        "entry['items'].all(i, i['id'] >= 0 && entry['c'] == 'x')",
        "entry.items.all(i, entry.?c.orValue('') == 'x')",
        "entry.items.all(i, !has(entry.absent) || entry.absent == i.id)",
    ] {
        assert_eq!(failing(usual, &[&entry]), [0_u64; 0], "{usual}");
    }
}

#[test]
fn character_classes_follow_re2() {
    for (pattern, matching, other) in [
        (r"^\d$", "3", "٣"),
        (r"^\D$", "٣", "3"),
        (r"^[\w-.]+$", "a-b.c", "é"),
        (r"^[^\W]$", "_", "é"),
        (r"^\s\S$", " \u{a0}", "\u{a0}a"),
        (r"\bb", "éb", "ab"),
        (r"a\Bb", "ab", "a b"),
        (r"^\<\\d$", r"<\\d", r"<\\1"),
    ] {
        let entries = [matching, other].map(|text| format!(r#"{{"s":"{text}"}}"#));
        assert_eq!(failing(&format!("entry.s.matches(r'{pattern}')"), &[&entries[0], &entries[1]]), [1], "{pattern}");
    }
}

#[test]
fn regex_compile_cost_is_bounded_up_front() {
    let wide = |times: usize| format!("(?i){}", r"\p{Any}".repeat(times));
    let validator = |pattern: &str| format!("entry.s.matches(r'{pattern}')");
    // The compile budget covers all regexes of a validator together.
    for source in [validator(&wide(500)), [20, 21].map(|times| validator(&wide(times))).join(" || ")] {
        let error = compile_new(&source).expect_err("seconds");
        assert_eq!((error.kind, error.code), (ErrorKind::Invalid, "invalid_validator"), "{error}");
        assert!(error.message.contains("before the first (?i)"), "{error}");
    }
    assert!(compile_stored(&validator(&wide(33))).is_ok(), "a stored validator has no compile budget");
    // A class with many ranges that compiles to few NFA states.
    let class: String =
        (0..1331).filter_map(|n| char::from_u32((1 + n / 121) << 12 | (n / 11 % 11) << 6 | (n % 11) << 1)).collect();
    let error = compile_new(&validator(&format!("[{class}]{{30000}}"))).expect_err("seconds");
    assert!(error.message.contains("too long to compile"), "{error}");
    assert!(compile_new(&validator(&format!("(?i){}", r"a[\s\S]*".repeat(100)))).is_ok());
    let usual = validator(r"(?i)^\pL+ é[\s\S]*[^\W]\S$");
    assert!(compile_new(&usual).is_ok());
    assert_eq!(failing(&usual, &[r#"{"s":"a É\nb!"}"#, r#"{"s":"a E\nb!"}"#]), [1]);
    let entries = [4, 5].map(|times| serde_json::json!({"s": "abcde", "p": wide(times)}).to_string());
    assert_eq!(failing("entry.s.matches(entry.p)", &[&entries[0], &entries[1]]), [1]);
}

#[test]
fn regex_memory_and_match_time_are_bounded() {
    let started = Instant::now();
    // The memory limit covers all regexes together: each one alone is accepted.
    let many: Vec<String> = (0..60).map(|more| format!(r"entry.s.matches('\\pL{{{}}}')", 150 + more)).collect();
    let error = compile_new(&many.join(" || ")).expect_err("gigabytes");
    assert_eq!((error.kind, error.code), (ErrorKind::Invalid, "invalid_validator"), "{error}");
    assert!(error.message.contains("smaller repetition counts"), "{error}");
    assert!(compile_stored(&many.join(" || ")).is_err());
    assert_eq!(failing(&many[0], &[r#"{"s":"a"}"#]), [0]);
    // Every input character creates a new DFA state, which forces the slow PikeVM fallback.
    let mut random = 1_u32;
    let mut letter = || {
        random = random.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        if random >> 31 == 0 { 'a' } else { 'b' }
    };
    let text: String = (0..100_000).map(|_| letter()).collect();
    let long = format!(r#"{{"s":"{text}","p":"a[ab]{{3000}}c"}}"#);
    assert_eq!(failing("!entry.s.matches(entry.p)", &[&long]), [0]);
    let short = format!(r#"{{"s":"{}"}}"#, &text[..1_000]);
    assert_eq!(failing("!entry.s.matches('a[ab]{900}c')", &[&short, &short]), [0_u64; 0]);
    assert_eq!(failing(r"entry.s.matches('\\bwort\\b')", &[r#"{"s":"ein wort für"}"#, r#"{"s":"wörter"}"#]), [1]);
    assert!(started.elapsed() < Duration::from_secs(60), "{:?}", started.elapsed());
}

#[test]
fn only_cheap_validators_run_inline() {
    let is_quick = |source: &str, bytes| compile_stored(source).expect("compiles").can_run_inline(bytes);
    assert!(is_quick("entry.a == 1 && entry.b != ''", 1_000));
    assert!(!is_quick("entry.a == 1 && entry.b != ''", 30_000));
    assert!(!is_quick("entry.s.matches('^a$')", 100) && !is_quick("entry.l.all(x, x > 0)", 100));
}

#[test]
fn failure_indexes_account_for_schema_violations() {
    let validator = compile_stored("entry.a == 1").expect("compiles");
    let later = Instant::now() + Duration::from_secs(20);
    // Of eight entries, 0, 3 and 4 violate the schema, and 2 and 7 fail the validator.
    let rows = rows(&["{\"a\":1}", "{\"a\":2}", "{\"a\":1}", "{\"a\":1}", "{\"a\":2}"]);
    let invalid = [0, 3, 4].map(|index| (index, "no".to_owned())).to_vec();
    let details = validator.merge_failures(&rows, None, invalid, later).details.expect("details");
    let indexes: Vec<u64> =
        details["failures"].as_array().expect("a list").iter().filter_map(|one| one["index"].as_u64()).collect();
    assert_eq!((indexes, &details["truncated"]), (vec![0, 2, 3, 4, 7], &serde_json::Value::Bool(false)));
}

#[test]
fn validation_stops_at_the_deadline() {
    let validator = compile_stored("entry.a + 1 == 2").expect("compiles");
    let error =
        validator.check(&rows(&[r#"{"a":1}"#]), None, Instant::now() - Duration::from_secs(1)).expect_err("late");
    assert_eq!(error.kind, ErrorKind::Unavailable);
}
