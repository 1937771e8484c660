//! Turns DataFusion's error texts into one line in the terms of SQL.

use arrow::datatypes::DataType;
use regex::{Captures, Regex};

use crate::output::sql_type_name;

const MAX_CHARS: usize = 600;

/// Patterns and their replacements, which are applied in this order.
const REWORDINGS: &[(&str, &str)] = &[
    // The reasons before this sentence list each signature that was tried.
    (
        r"^.*No function matches the given name and argument types '([^(]+)\((.*)\)'\. You might need .*$",
        "$1 does not accept the arguments ($2)",
    ),
    (
        r"^.*Column in (\w+(?: BY)?) must be in GROUP BY .* column (.*) must appear in .*$",
        "$2 in $1 must be in GROUP BY or in an aggregate",
    ),
    (r"^Cannot get result type for temporal operation (.*?): .*$", "not supported: $1"),
    (
        r"Physical plan does not support logical expression (?:\w*Subquery|Exists|SetComparison|OuterRef).*$",
        "this correlated subquery; write it as a join",
    ),
    (r"Physical plan does not support logical expression Wildcard.*$", "* as an argument here"),
    (
        r"There is only support Literal types for field at idx: \d+ in Window Function",
        "a window function's offset or default that is not a constant",
    ),
    (
        r"Schema contains qualified field name (.*) and unqualified field name (.*) which would be ambiguous",
        "$2 is both an alias and the column $1; choose another alias",
    ),
    (r"Schema contains duplicate qualified field name (.*)\.[^.]*$", "the table $1 occurs twice; give each an alias"),
    (r"Unsupported ast node in sqltorel: Identifier.*$", "a column in place of a constant"),
    (r"Unsupported ast node(?: in sqltorel:)? |Physical plan does not support logical expression ", ""),
    (r"Aggregate can not be used as a sliding accumulator .*?: (\w+).*$", "$1 over a frame whose start moves"),
    (r"^.*\[return_type\] SUM not supported for Null.*$", "sum needs a column or an expression"),
    (
        r"^(?:Error during planning: )?invalid digit found in string$",
        "a position in ORDER BY or GROUP BY must be an integer",
    ),
    (r"\bFormat error\b", "the format does not fit the value; a TIMESTAMP has no zone"),
    (r"( must be an? [A-Z, ]+ or NULL(?: constant)?), got .*$", "$1"),
    (r"^Unsupported (SQL type|CAST)", "$1"),
    (
        r"(?:Execution|Internal|Arrow|Cast|Compute|Parser|Invalid argument|External|Schema) error: |Error during planning: ",
        "",
    ),
    (r"\.? This issue was likely caused by a bug.*$", ""),
    (r"Decimal256\(76, 38\)(?: type)?", "a number"),
    // A debug dump is cut after its first word.
    (r"\b([A-Z]\w+)(?: \{ \w+: |\(\[?[A-Z]\w+(?: \{ \w+: |\(\[?[A-Z]\w+[ (])).*$", "$1"),
    // A literal is shown by its value.
    (r"\b(?:U?Int|Float)\d+\(([-.\d]+|NULL)\)|\bBoolean\((\w+)\)", "$1$2"),
    (r#"\bUtf8(?:View)?\("(.*?)"\)"#, "'$1'"),
];

const ARROW_TYPE: &str = r"\b(?:(?:Timestamp|Duration|Interval|Time32|Time64|Decimal128|Decimal256)\([^()]*\)|List\(\w+\)|U?Int(?:8|16|32|64)\b|Float(?:32|64)\b|Utf8(?:View)?\b|Date32\b|Boolean\b)";

fn compile(pattern: &str) -> Regex {
    // panics: the patterns are constants, and every test of an error compiles them.
    Regex::new(pattern).expect("a valid pattern")
}

/// Returns `message`, which may quote a whole plan, as one short line.
pub(crate) fn plain_message(message: &str) -> String {
    let mut line = message.split_whitespace().collect::<Vec<_>>().join(" ");
    // Patterns that were kept would count against the memory of queries forever.
    for (pattern, replacement) in REWORDINGS {
        line = compile(pattern).replace_all(&line, *replacement).into_owned();
    }
    let sql_type =
        |found: &Captures<'_>| found[0].parse::<DataType>().map_or(found[0].to_owned(), |it| sql_type_name(&it));
    compile(ARROW_TYPE).replace_all(&line, sql_type).chars().take(MAX_CHARS).collect()
}
