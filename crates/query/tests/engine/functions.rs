//! No scalar function can exhaust memory. These tests run without the accounting allocator, as an embedded broker may.

use std::sync::Arc;

use arrow::datatypes::{DataType, Field};
use datafusion::execution::SessionStateDefaults;
use datafusion::logical_expr::type_coercion::functions::fields_with_udf;
use streamcast_query::{OutputFormat, QueryError, QueryLimits, QueryRequest};

use crate::support::Database;

fn database() -> Database {
    Database::with_limits(&[], QueryLimits { memory_bytes: 16 << 20, ..QueryLimits::default() })
}

/// A function that multiplies two of these arguments asks for gigabytes, or runs for minutes.
fn extreme_arguments() -> Vec<(&'static str, DataType)> {
    vec![
        ("'a'", DataType::Utf8),
        ("repeat('a', 200000)", DataType::Utf8),
        ("1000000000000", DataType::Int64),
        ("array_repeat('a', 20000)", DataType::new_list(DataType::Utf8, true)),
    ]
}

#[test]
fn every_function_is_bounded() {
    let database = database();
    let values = extreme_arguments();
    let mut refused = Vec::new();
    for function in SessionStateDefaults::default_scalar_functions() {
        for arity in 1..=3 {
            for combination in 0..values.len().pow(arity) {
                let arguments =
                    (0..arity).map(|position| &values[combination / values.len().pow(position) % values.len()]);
                let (texts, fields): (Vec<_>, Vec<_>) =
                    arguments.map(|(text, kind)| (*text, Arc::new(Field::new("", kind.clone(), true)))).unzip();
                // A variadic function gets no third argument, since it would take every combination.
                let accepts = |fields: &[_]| fields_with_udf(fields, &*function).is_ok();
                if !accepts(&fields) || (arity == 3 && accepts(&[&fields[..], &fields[1..], &fields[1..]].concat())) {
                    continue;
                }
                let sql = format!("SELECT \"{}\"({}) IS NULL", function.name(), texts.join(", "));
                match database.run(QueryRequest::new(&sql, OutputFormat::Csv)) {
                    Ok(_) => {}
                    Err(QueryError::ResourceLimit(_)) => refused.push(function.name().to_owned()),
                    Err(QueryError::Invalid(reason)) if !reason.starts_with("cannot evaluate") => {}
                    Err(error) => panic!("{sql}: {error:?}"),
                }
            }
        }
    }
    for name in
        ["array_repeat", "array_replace_all", "array_resize", "levenshtein", "lpad", "range", "repeat", "replace"]
    {
        assert!(refused.iter().any(|refused| refused == name), "{name}");
    }
}

#[test]
fn values_cannot_double_without_end() {
    let database = database();
    for (start, step) in [("'a'", "encode(?, 'hex')"), ("'aa'", "replace(?, 'a', 'aa')"), ("'a'", "repeat(?, 2)")] {
        for seed in [start.to_owned(), format!("{start} || value")] {
            let nested = (0..40).fold(seed, |inner, _| step.replace('?', &inner));
            let error = database.error(&format!("SELECT length({nested}) FROM range(3)"));
            assert!(matches!(error, QueryError::ResourceLimit(_)), "{step}: {error:?}");
        }
        let nested = (0..40).fold(start.to_owned(), |inner, _| step.replace('?', &inner));
        for sql in ["SELECT * FROM range(length(?))", "SELECT 1 LIMIT length(?)", "VALUES (?)"] {
            let error = database.error(&sql.replace('?', &nested));
            assert!(matches!(error, QueryError::ResourceLimit(_) | QueryError::Invalid(_)), "{sql}: {error:?}");
        }
    }
}

#[test]
fn patterns_are_bounded_by_their_expanded_size() {
    let database = database();
    let text = "repeat('ab', 500000)";
    for test in [
        "? ~ 'a[ab]{900}c'",
        "regexp_count(?, 'a[ab]{900}c')",
        "? LIKE '%a' || repeat('_', 900)",
        "? SIMILAR TO '%a_{900}'",
    ] {
        let error = database.error(&format!("SELECT {}", test.replace('?', text)));
        assert!(matches!(error, QueryError::ResourceLimit(_)), "{test}: {error:?}");
    }
    database.assert_rows(&[(
        &format!("SELECT {text} ~ '^(ab)+$', value::text !~* 'A|1', value::text NOT LIKE value || '%', '1' SIMILAR TO '_' FROM range(2)"),
        "true,true,false,true true,false,false,true",
    )]);
}

#[test]
fn results_that_fit_alone_count_together() {
    let column = |index| format!("repeat((value + {index})::text, 1000) AS c{index}");
    let columns: Vec<String> = (0..400).map(column).collect();
    let error = database().error(&format!("SELECT {} FROM range(4000)", columns.join(", ")));
    assert!(matches!(&error, QueryError::ResourceLimit(why) if why.contains("bytes of memory")), "{error:?}");
}

#[test]
fn large_numbers_and_values_pass_where_they_multiply_nothing() {
    database().assert_rows(&[
        ("SELECT substr('abc', 2, 2000000000), left('abc', 2000000000), to_hex(9223372036854775807)", "bc,abc,7fffffffffffffff"),
        ("SELECT max(length(to_hex(value * 1000000000000))), max(to_char(to_timestamp(value), '%Y')) FROM range(9000)", "14,1970"),
        ("SELECT length(concat(repeat('x', 500000), repeat('y', 500000)))", "1000000"),
        ("SELECT sum(length(repeat('x', CASE WHEN value = 7 THEN 1000000 ELSE 1 END))) FROM range(8000)", "1007999"),
        ("SELECT range(3), array_repeat(7, 2), levenshtein('kitten', 'sitting')", r#""[0,1,2]","[7,7]",3"#),
    ]);
}

#[test]
fn nested_aliases_and_quantifiers_do_not_double_a_plan() {
    let database = database();
    let nest = |depth, before: &str, after: &str| format!("SELECT {}1{}", before.repeat(depth), after.repeat(depth));
    database.assert_rows(&[(&nest(40, "pow(", ", 1)"), "1.0")]);
    for sql in [nest(40, "ifnull(", ", 0)"), nest(10, "1 > ANY (SELECT ", ")")] {
        let error = database.error(&sql);
        assert!(matches!(&error, QueryError::Invalid(reason) if reason.contains("too complex")), "{error:?}");
    }
}

#[test]
fn a_series_is_bounded_by_its_length() {
    for step in ["1 nanosecond", "1 day -23 hours -59 minutes -59.999999 seconds"] {
        let sql = format!("SELECT generate_series(now(), now() + interval '1 day', interval '{step}')");
        assert!(matches!(database().error(&sql), QueryError::ResourceLimit(_)), "{sql}");
    }
}

#[test]
fn long_sums_keep_their_own_values() {
    let sum = |last| format!("{}{last}", "value + ".repeat(60));
    let sql = format!("SELECT {}, {} FROM range(3) WHERE {} > 60 GROUP BY 1, 2 ORDER BY 1", sum(1), sum(2), sum(0));
    database().assert_rows(&[(&sql, "121,122")]);
}
