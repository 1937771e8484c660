//! The statements of a session. Only queries reach the engine.

use crate::copy::CopyFormat;
use crate::error::{NOT_SUPPORTED, PgError, READ_ONLY, Result};
use crate::tokens::{Words, split};

const WRITES: &[&str] = &[
    "alter", "analyze", "comment", "create", "delete", "drop", "grant", "insert", "lock", "merge", "refresh", "revoke",
    "truncate", "update", "vacuum",
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Command {
    Empty,
    Query(String),
    Copy {
        query: String,
        format: CopyFormat,
    },
    Declare {
        cursor: String,
        query: String,
        is_binary: bool,
        is_held: bool,
    },
    /// `rows` is `None` for all. `MOVE` discards the rows.
    Fetch {
        cursor: String,
        rows: Option<u64>,
        discards: bool,
    },
    /// `None` stands for all, as in the following commands.
    Close(Option<String>),
    Deallocate(Option<String>),
    Reset(Option<String>),
    Show(Option<String>),
    DiscardAll,
    Set {
        name: String,
        value: String,
        is_local: bool,
    },
    Begin,
    Commit,
    Rollback,
    RollbackToSavepoint,
    /// A statement without any effect here, and its tag.
    Ignored(&'static str),
}

/// Returns the statements of `text`.
pub(crate) fn parse(text: &str) -> Result<Vec<Command>> {
    split(text)?.into_iter().map(parse_statement).collect()
}

fn parse_statement(mut words: Words<'_>) -> Result<Command> {
    let words = &mut words;
    let name_or_all = |words: &mut Words<'_>| if words.take("all") { Ok(None) } else { words.value().map(Some) };
    let command = if words.take_any(&["begin", "start transaction"]) {
        words.take_any(&["work", "transaction"]);
        check_transaction_modes(words)?;
        Command::Begin
    } else if words.take_any(&["commit", "end"]) {
        words.take_any(&["work", "transaction"]);
        Command::Commit
    } else if words.take_any(&["rollback", "abort"]) {
        words.take_any(&["work", "transaction"]);
        match words.take_any(&["to savepoint", "to"]) {
            true => words.value().map(|_| Command::RollbackToSavepoint)?,
            false => Command::Rollback,
        }
    } else if words.take("savepoint") {
        words.value().map(|_| Command::Ignored("SAVEPOINT"))?
    } else if words.take_any(&["release savepoint", "release"]) {
        words.value().map(|_| Command::Ignored("RELEASE"))?
    } else if words.take("unlisten *") {
        Command::Ignored("UNLISTEN")
    } else if words.take_any(&["set transaction", "set session characteristics as transaction"]) {
        check_transaction_modes(words)?;
        Command::Ignored("SET")
    } else if words.take("set") {
        parse_set(words)?
    } else if words.take("reset") {
        Command::Reset(if words.take("all") { None } else { Some(setting_name(words)?) })
    } else if !words.take("show tables") && words.take("show") {
        Command::Show(if words.take("all") { None } else { Some(setting_name(words)?) })
    } else if words.take("discard all") {
        Command::DiscardAll
    } else if words.take_any(&["deallocate prepare", "deallocate"]) {
        Command::Deallocate(name_or_all(words)?)
    } else if words.take("close") {
        Command::Close(name_or_all(words)?)
    } else if words.take("declare") {
        return parse_declare(words);
    } else if words.take("fetch") {
        parse_fetch(words, false)?
    } else if words.take("move") {
        parse_fetch(words, true)?
    } else if words.take("copy") {
        parse_copy(words)?
    } else if words.take_any(WRITES) {
        return Err(read_only());
    } else {
        return Ok(Command::Query(words.statement().to_owned()));
    };
    words.expect_end().map(|()| command)
}

fn read_only() -> PgError {
    PgError::new(READ_ONLY, "SQL is read-only; publish rows over WebSocket or HTTP")
}

fn check_transaction_modes(words: &mut Words<'_>) -> Result<()> {
    let harmless = ["isolation level read committed", "isolation level read uncommitted", "read only", "read write"];
    while words.take_any(&harmless) || words.take_any(&["not deferrable", "deferrable", ","]) {}
    if words.take("isolation") {
        return Err(PgError::new(
            NOT_SUPPORTED,
            "only READ COMMITTED is supported: each statement has its own snapshot",
        ));
    }
    Ok(())
}

fn setting_name(words: &mut Words<'_>) -> Result<String> {
    Ok(if words.take("time zone") {
        "TimeZone".to_owned()
    } else if words.take("transaction isolation level") {
        "transaction_isolation".to_owned()
    } else if words.take("names") {
        "client_encoding".to_owned()
    } else if words.take("schema") {
        "search_path".to_owned()
    } else {
        words.dotted_name()?.trim_matches('"').to_owned()
    })
}

fn parse_set(words: &mut Words<'_>) -> Result<Command> {
    let is_local = words.take("local");
    words.take("session");
    let name = setting_name(words)?;
    words.take_any(&["to", "="]);
    if words.take_any(&["default", "local"]) {
        return Ok(Command::Reset(Some(name)));
    }
    let mut values = vec![words.value()?];
    while words.take(",") {
        values.push(words.value()?);
    }
    Ok(Command::Set { name, value: values.join(", "), is_local })
}

fn parse_declare(words: &mut Words<'_>) -> Result<Command> {
    let cursor = words.value()?;
    let is_binary = words.take("binary");
    words.take_any(&["insensitive", "asensitive"]);
    words.take("no scroll");
    if words.take("scroll") {
        return Err(forward_only());
    }
    words.require("cursor")?;
    let is_held = words.take("with hold");
    words.take("without hold");
    words.require("for")?;
    Ok(Command::Declare { cursor, query: words.rest().to_owned(), is_binary, is_held })
}

fn forward_only() -> PgError {
    PgError::new(NOT_SUPPORTED, "a cursor can only move forward")
}

fn parse_fetch(words: &mut Words<'_>, discards: bool) -> Result<Command> {
    words.take_any(&["forward", "next"]);
    if words.take_any(&["prior", "first", "last", "absolute", "relative", "backward", "-"]) {
        return Err(forward_only());
    }
    let rows = if words.take("all") { None } else { Some(words.take_number().unwrap_or(1)) };
    words.take_any(&["from", "in"]);
    Ok(Command::Fetch { cursor: words.value()?, rows, discards })
}

fn parse_copy(words: &mut Words<'_>) -> Result<Command> {
    let query = match words.parenthesized()? {
        Some(query) => query.to_owned(),
        None => {
            let table = words.dotted_name()?;
            format!("SELECT {}\nFROM {table}", words.parenthesized()?.unwrap_or("*"))
        }
    };
    if words.take("from") {
        return Err(read_only());
    }
    if !words.take("to stdout") {
        return Err(PgError::new(NOT_SUPPORTED, "COPY writes only TO STDOUT; in psql, use \\copy for a file"));
    }
    Ok(Command::Copy { query, format: CopyFormat::parse(words)? })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn statements_are_split_outside_strings_and_comments() {
        let commands = parse("select 'é;' /* ; */ ;; -- ;\r\n FETCH 5 FROM \"C;\";\nselect E'\\';'").expect("valid");
        let fetch = Command::Fetch { cursor: "C;".to_owned(), rows: Some(5), discards: false };
        let query = |text: &str| Command::Query(text.to_owned());
        assert_eq!(commands, [query("select 'é;' /* ; */ "), fetch, query("\nselect E'\\';'")]);
        assert_eq!(parse("-- ping"), Ok(Vec::new()));
    }

    proptest! {
        #[test]
        fn any_sequence_of_words_is_parsed_or_refused(
            words in prop::collection::vec(
                "copy|declare|cursor|for|fetch|set|show|to|stdout|with|csv|header|delimiter|null|all|[();.,=*'\"$\n\r-]|/\\*!?|\\*/|[0-9]{1,21}|\\PC{1,2}",
                0..12,
            ),
            separator in " ?",
        ) {
            let text = words.join(&separator);
            for command in parse(&text).unwrap_or_default() {
                if let Command::Query(query) | Command::Declare { query, .. } = command {
                    prop_assert!(text.contains(&query));
                }
            }
        }
    }
}
